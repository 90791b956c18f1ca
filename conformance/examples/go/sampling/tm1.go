package sampling

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"strconv"
	"strings"
	"sync"

	"example.org/dsdp/wire"
)

// always is the agreement of a target with itself, in 1/65536 (S-TM1-1).
const always = 1 << 16

// Model is a TM-1 model (S-TM1-1).
type Model struct {
	Vocabulary uint64
	Seed       uint64
	Ending     uint64 // probability that end-of-stream ranks first, in 1/65536
	Agreement  uint64 // agreement with the target, in 1/65536
	Drafter    uint64 // the drafter's number
}

// ParseModel reads the name of a TM-1 model (S-TM1-1).
func ParseModel(name string) (*Model, error) {
	m := &Model{Vocabulary: 4096, Agreement: always}
	if name == "tm-1" {
		return m, nil
	}
	rest, isTM1 := cut(name, "tm-1:")
	if !isTM1 {
		return nil, fmt.Errorf("%q is no TM-1 model (S-TM1-1)", name)
	}
	seen := map[string]bool{}
	for _, part := range strings.Split(rest, ",") {
		key, text, _ := strings.Cut(part, "=")
		value, err := strconv.ParseUint(text, 10, 64)
		if err != nil || strconv.FormatUint(value, 10) != text || seen[key] {
			return nil, fmt.Errorf("%q in the model name %q (S-TM1-1)", part, name)
		}
		seen[key] = true
		good := true
		switch key {
		case "v":
			m.Vocabulary, good = value, value >= 8 && value <= 1<<20 && value%4 == 0
		case "s":
			m.Seed = value
		case "e":
			m.Ending, good = value, value <= 1<<16
		case "a":
			m.Agreement, good = value, value <= always
		case "d":
			m.Drafter, good = value, value < 1<<32
		default:
			good = false
		}
		if !good {
			return nil, fmt.Errorf("%q in the model name %q (S-TM1-1)", part, name)
		}
	}
	return m, nil
}

func cut(text, prefix string) (string, bool) {
	return strings.TrimPrefix(text, prefix), strings.HasPrefix(text, prefix)
}

// Name is the canonical name (S-TM1-1).
func (m *Model) Name() string {
	name := fmt.Sprintf("tm-1:v=%d,s=%d", m.Vocabulary, m.Seed)
	if m.Ending != 0 {
		name += fmt.Sprintf(",e=%d", m.Ending)
	}
	if m.Agreement != always {
		name += fmt.Sprintf(",a=%d", m.Agreement)
	}
	if m.Drafter != 0 {
		name += fmt.Sprintf(",d=%d", m.Drafter)
	}
	return name
}

// Context is a TM-1 model's state after a prefix (S-TM1-2).
type Context uint64

// EmptyContext is the context of the empty prefix.
const EmptyContext Context = 0x243f6a8885a308d3

// After returns the context after some more tokens.
func (c Context) After(tokens ...uint32) Context {
	for _, token := range tokens {
		c = (c ^ Context(token)) * 0x9e3779b97f4a7c15
		c ^= c >> 32
	}
	return c
}

// Row returns the logits after a prefix (S-TM1-3, S-TM1-4).
func (m *Model) Row(c Context) Row {
	if m.Agreement < always {
		own := Words(m.Seed, domainDrafter, uint64(c), uint32(m.Drafter))
		if uint64(own[3]%(1<<16)) >= m.Agreement {
			return m.row(own)
		}
	}
	return m.row(Words(m.Seed, domainTarget, uint64(c), 0))
}

func (m *Model) row(words [4]uint32) Row {
	row := Row{}
	if uint64(words[2]%(1<<16)) < m.Ending {
		row = append(row, Logit{0, 24})
	}
	first := 4 + 4*uint32(uint64(words[0])*(m.Vocabulary/4-1)>>32)
	for j := uint32(0); j < 4; j++ {
		row = append(row, Logit{first + j, float32(byte(words[1]>>(8*j))) / 16})
	}
	return row
}

// ProfileText names the function from prefix to logits (S-16).
func (m *Model) ProfileText() string {
	return fmt.Sprintf("weights=none\ndtype=integers\nkernels=tm-1 %s\nthreads=any\n", m.Name())
}

// Profile is the digest of the numeric profile.
func (m *Model) Profile() []byte {
	digest := sha256.Sum256([]byte(m.ProfileText()))
	return digest[:]
}

var vocabularies sync.Map // caches the digest for each vocabulary size

// VocabularyDigest returns the digest of the model's vocabulary (S-11).
func (m *Model) VocabularyDigest() []byte {
	if digest, known := vocabularies.Load(m.Vocabulary); known {
		return digest.([]byte)
	}
	entries := make([][]byte, m.Vocabulary)
	for i := range entries {
		entries[i] = strconv.AppendInt(nil, int64(i), 10)
	}
	digest := VocabularyDigest(entries)
	vocabularies.Store(m.Vocabulary, digest)
	return digest
}

// VocabularyDigest is the digest of a vocabulary's raw entries by id (S-11).
func VocabularyDigest(entries [][]byte) []byte {
	hash := sha256.New()
	for _, entry := range entries {
		hash.Write(binary.BigEndian.AppendUint32(nil, uint32(len(entry))))
		hash.Write(entry)
	}
	return hash.Sum(nil)
}

// Next returns the model's own token after a context, and the margin.
func (m *Model) Next(c Context, s *wire.Sampling, position uint64) (token uint32, margin uint64, err error) {
	return Choose(m.Row(c), s, position)
}
