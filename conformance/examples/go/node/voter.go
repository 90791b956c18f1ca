package node

import (
	"sort"
	"time"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// Timeouts for a voter (section 16.8).
const (
	suspicionTime  = 300 * time.Millisecond
	longestBackOff = 5 * time.Second
	retention      = 600 * time.Second
)

// voter keeps this node's ledgers, serves resuming clients, and makes this node's leader take over
// sessions that have lost theirs.
type voter struct {
	*protocol.Voter
	node    *Node
	store   *store
	failed  bool
	watches map[*protocol.Ledger]*watch
}

// maxLedgers limits a voter's sessions, which it retains for a long time.
const maxLedgers = 1024

// watch holds a session's resumed clients, takeover timer and expiry timer.
type watch struct {
	ledger  *protocol.Ledger
	readers []*reading
	timer   *timer
	tries   int // takeover attempts since a block was last accepted
	expiry  *timer
}

func newVoter(n *Node) (*voter, error) {
	v := &voter{Voter: protocol.NewVoter(n.Identity.NodeID), node: n, watches: map[*protocol.Ledger]*watch{}}
	v.store = openStore(n, n.Store)
	if err := v.store.load(v.Voter); err != nil {
		v.store.close()
		return nil, err
	}
	ids := make([]string, 0, len(v.Ledgers))
	for id := range v.Ledgers {
		ids = append(ids, id)
	}
	sort.Strings(ids)
	for _, id := range ids {
		w := v.watch(v.Ledgers[id])
		n.soon(func() { v.suspect(w) })
	}
	return v, nil
}

func (v *voter) watch(l *protocol.Ledger) *watch {
	if v.watches[l] == nil {
		v.watches[l] = &watch{ledger: l}
	}
	return v.watches[l]
}

// fail handles a storage error: the voter stops as if it had crashed.
func (v *voter) fail() {
	v.failed = true
	for _, l := range v.Ledgers {
		if p, _ := l.Leader.(*port); p != nil {
			p.refuse(wire.Refuse(wire.ComputeFailed, "Q-60", "the voter's store failed"))
		}
	}
}

// enlist accepts a commit channel.
func (v *voter) enlist(p *port, m *wire.Enlist) *wire.Refusal {
	if v.failed || v.Ledgers[string(m.Session)] == nil && len(v.Ledgers) >= maxLedgers {
		return busy("Q-63")
	}
	p.take = func(message wire.Message) *wire.Refusal { return v.hear(p, message) }
	p.lost = func(*wire.Refusal) { v.gone(p) }
	return v.hear(p, m)
}

// hear applies a message to the ledger, persists the changes, and only then replies.
func (v *voter) hear(p *port, message wire.Message) *wire.Refusal {
	l := v.Voter.Ledger(p)
	var changed []wire.Message
	v.Changed = func(*protocol.Ledger, bool, *wire.Prepare) { changed = append(changed, message) }
	replies := v.Take(p, p.peer.hello.NodeID, message)
	var own *wire.Refusal
	for _, reply := range replies {
		switch channel := reply.Channel.(*port); {
		case reply.Refusal == nil:
			answer := reply.Message
			v.store.append(v.Voter.Ledger(p).Session, changed, func() { channel.send(answer) })
		case channel == p:
			own = reply.Refusal
		default:
			channel.refuse(reply.Refusal)
		}
	}
	if l == nil {
		l = v.Voter.Ledger(p)
	}
	if l == nil {
		return own
	}
	w := v.watch(l)
	switch m := message.(type) {
	case *wire.Enlist:
		w.timer.stop()
	case *wire.Prepare:
		w.tries = 0
	case *wire.Commit:
		if own == nil {
			v.store.append(l.Session, []wire.Message{m}, nil)
		}
	case *wire.Dismiss:
		if v.Forgotten[string(l.Session)] {
			v.drop(w)
			return own
		}
		v.suspect(w)
	}
	if own != nil { // the refusal has ended the leader's channel
		v.suspect(w)
	}
	v.serve(w)
	v.keep(w)
	return own
}

// gone handles a commit channel that ended without DISMISS.
func (v *voter) gone(p *port) {
	l := v.Voter.Ledger(p)
	v.Lost(p)
	if l != nil {
		v.suspect(v.watch(l))
	}
}

// suspect waits for this node's turn, then makes its leader take over.
func (v *voter) suspect(w *watch) {
	l := w.ledger
	w.timer.stop()
	if !l.Suspects() || v.failed || !v.node.has(wire.RoleLeader) || v.watches[l] == nil {
		return
	}
	n := uint64(len(wire.Members(l.Group)))
	distance, view := protocol.Turn(l.Promised, uint64(protocol.MemberNumber(l.Group, v.Own)), n)
	wait := suspicionTime << w.tries
	if wait > longestBackOff {
		wait = longestBackOff
	}
	view += uint64(w.tries) * n
	w.timer = v.node.after(wait*time.Duration(distance), func() {
		if w.tries < 8 {
			w.tries++
		}
		v.node.leader.takeOver(l, view)
		v.suspect(w)
	})
}

// keep restarts the retention timer, after which the session is forgotten.
func (v *voter) keep(w *watch) {
	w.expiry.stop()
	w.expiry = v.node.after(retention, func() {
		if w.ledger.Leader != nil && !w.ledger.Ended || len(w.readers) > 0 {
			v.keep(w)
			return
		}
		v.Forget(w.ledger)
		v.drop(w)
	})
}

// drop ends all work for a session that was forgotten.
func (v *voter) drop(w *watch) {
	w.timer.stop()
	w.expiry.stop()
	delete(v.watches, w.ledger)
	v.store.forget(w.ledger.Session)
	for _, r := range w.readers {
		r.port.refuse(wire.Refuse(wire.SessionUnknown, "Q-63", "the session was forgotten"))
	}
}
