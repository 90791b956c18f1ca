package node

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"strings"
	"sync"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// store persists a voter's ledgers. Each session has a journal of the ENLIST, PREPARE and
// COMMIT frames that changed its ledger, each preceded by a checksum. A second file records how
// many journal bytes were synced. A torn write beyond that length was never acted on, but any other
// damaged data may have been.
type store struct {
	directory string // if empty, nothing is persisted
	node      *Node
	mutex     sync.Mutex
	wake      *sync.Cond
	jobs      []job
	journals  map[string]*journal
	ended     chan struct{}
	over      bool
}

// job appends to or deletes a session's journal, then runs a callback on the event loop.
type job struct {
	session string
	data    []byte
	drop    bool
	then    func()
}

type journal struct {
	file      *os.File
	confirmed *os.File
	length    uint64
	touched   bool
}

const forgottenFile = "forgotten"

func openStore(n *Node, directory string) *store {
	s := &store{directory: directory, node: n, journals: map[string]*journal{}, ended: make(chan struct{})}
	s.wake = sync.NewCond(&s.mutex)
	go s.run()
	return s
}

// append stores messages, then runs the callback on the event loop. Jobs complete in order.
func (s *store) append(session []byte, messages []wire.Message, then func()) {
	var data []byte
	for _, message := range messages {
		frame := wire.Encode(0, message).Append(nil)
		data = append(binary.BigEndian.AppendUint32(data, crc32.ChecksumIEEE(frame)), frame...)
	}
	s.add(job{session: hex.EncodeToString(session), data: data, then: then})
}

// forget deletes a journal but keeps the session id as a tombstone.
func (s *store) forget(session []byte) {
	s.add(job{session: hex.EncodeToString(session), drop: true})
}

func (s *store) add(j job) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.jobs = append(s.jobs, j)
	s.wake.Signal()
}

func (s *store) close() {
	s.mutex.Lock()
	s.over = true
	s.wake.Signal()
	s.mutex.Unlock()
	<-s.ended
}

// run writes the queued jobs, syncs once for the batch, and schedules their callbacks.
func (s *store) run() {
	defer close(s.ended)
	for {
		s.mutex.Lock()
		for len(s.jobs) == 0 && !s.over {
			s.wake.Wait()
		}
		jobs := s.jobs
		s.jobs = nil
		s.mutex.Unlock()
		if len(jobs) == 0 {
			for _, j := range s.journals {
				j.close()
			}
			return
		}
		if err := s.write(jobs); err != nil {
			// Memory is now ahead of the disk, so this voter must stop answering.
			fmt.Fprintln(os.Stderr, "dsdp: the voter's store failed:", err)
			s.node.do(s.node.voter.fail)
			continue
		}
		s.node.do(func() {
			for _, j := range jobs {
				if j.then != nil {
					j.then()
				}
			}
		})
	}
}

func (s *store) write(jobs []job) error {
	if s.directory == "" {
		return nil
	}
	for _, j := range jobs {
		if j.drop {
			if err := s.drop(j.session); err != nil {
				return err
			}
			continue
		}
		log := s.journals[j.session]
		if log == nil {
			var err error
			if log, err = s.create(j.session); err != nil {
				return err
			}
		}
		if _, err := log.file.Write(j.data); err != nil {
			return err
		}
		log.length += uint64(len(j.data))
		log.touched = log.touched || j.then != nil
	}
	for _, log := range s.journals {
		if !log.touched {
			continue
		}
		if err := log.file.Sync(); err != nil {
			return err
		}
		log.touched = false
		if _, err := log.confirmed.WriteAt(binary.BigEndian.AppendUint64(nil, log.length), 0); err != nil {
			return err
		}
	}
	return nil
}

func (s *store) create(session string) (*journal, error) {
	path := filepath.Join(s.directory, session)
	file, err := os.OpenFile(path+".journal", os.O_CREATE|os.O_RDWR|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	confirmed, err := os.OpenFile(path+".confirmed", os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}
	j := &journal{file: file, confirmed: confirmed}
	s.journals[session] = j
	return j, syncDirectory(s.directory)
}

func (j *journal) close() {
	j.file.Close()
	j.confirmed.Close()
}

func (s *store) drop(session string) error {
	names, err := os.OpenFile(filepath.Join(s.directory, forgottenFile), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer names.Close()
	if _, err := names.WriteString(session + "\n"); err != nil {
		return err
	}
	if err := names.Sync(); err != nil {
		return err
	}
	if j := s.journals[session]; j != nil {
		j.close()
		delete(s.journals, session)
	}
	path := filepath.Join(s.directory, session)
	if err := os.Remove(path + ".journal"); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	os.Remove(path + ".confirmed")
	return syncDirectory(s.directory)
}

func syncDirectory(path string) error {
	directory, err := os.Open(path)
	if err != nil {
		return err
	}
	defer directory.Close()
	return directory.Sync()
}

// load restores a voter's state from the directory.
func (s *store) load(v *protocol.Voter) error {
	if s.directory == "" {
		return nil
	}
	if err := os.MkdirAll(s.directory, 0o700); err != nil {
		return err
	}
	names, err := os.ReadFile(filepath.Join(s.directory, forgottenFile))
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	for _, name := range strings.Fields(string(names)) {
		if id, err := hex.DecodeString(name); err == nil {
			v.Forgotten[string(id)] = true
		}
	}
	paths, err := filepath.Glob(filepath.Join(s.directory, "*.journal"))
	if err != nil {
		return err
	}
	for _, path := range paths {
		session := strings.TrimSuffix(filepath.Base(path), ".journal")
		id, err := hex.DecodeString(session)
		if err != nil || v.Forgotten[string(id)] {
			continue
		}
		ledger, length, err := read(path)
		if err != nil {
			return fmt.Errorf("%s: %w: this node needs a new key before it votes again (Q-62)", path, err)
		}
		log, err := s.create(session)
		if err != nil {
			return err
		}
		log.length = length
		if err := log.file.Truncate(int64(length)); err != nil {
			return err
		}
		if ledger != nil {
			v.Ledgers[string(ledger.Session)] = ledger
		}
	}
	return nil
}

// read replays a journal. It also returns the length of the intact records.
func read(path string) (*protocol.Ledger, uint64, error) {
	data, err := os.ReadFile(path)
	if err != nil {
		return nil, 0, err
	}
	var confirmed uint64
	if note, err := os.ReadFile(strings.TrimSuffix(path, ".journal") + ".confirmed"); err == nil && len(note) == 8 {
		confirmed = binary.BigEndian.Uint64(note)
	}
	var ledger *protocol.Ledger
	length := uint64(0)
	for rest := data; len(rest) > 0; rest = data[length:] {
		frame, size := record(rest)
		if frame == nil {
			break
		}
		message, refusal := wire.Decode(*frame)
		if refusal != nil {
			return nil, 0, refusal
		}
		if ledger, err = apply(ledger, message); err != nil {
			return nil, 0, err
		}
		length += size
	}
	if length < confirmed {
		return nil, 0, fmt.Errorf("damaged at byte %d of %d that were confirmed", length, confirmed)
	}
	return ledger, length, nil
}

// record parses the first record, or returns nil if it is truncated or corrupt.
func record(data []byte) (*wire.Frame, uint64) {
	if len(data) < 4+wire.HeaderBytes {
		return nil, 0
	}
	splitter := wire.Splitter{Limit: 1 << 24}
	size := 4 + wire.HeaderBytes + uint64(binary.BigEndian.Uint32(data[4:])>>8)
	if uint64(len(data)) < size || crc32.ChecksumIEEE(data[4:size]) != binary.BigEndian.Uint32(data) {
		return nil, 0
	}
	splitter.Add(data[4:size])
	frame, _, _ := splitter.Next()
	return &frame, size
}

func apply(l *protocol.Ledger, message wire.Message) (*protocol.Ledger, error) {
	if m, promises := message.(*wire.Enlist); promises {
		if l == nil {
			l = protocol.NewLedger(m)
		}
		l.Promise(m)
		return l, nil
	}
	if l == nil {
		return nil, errors.New("a journal that does not begin with a promise")
	}
	var refusal *wire.Refusal
	switch m := message.(type) {
	case *wire.Prepare:
		_, refusal = l.Prepare(m)
	case *wire.Commit:
		refusal = l.Commit(m)
	}
	if refusal != nil {
		return nil, refusal
	}
	return l, nil
}
