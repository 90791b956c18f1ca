package protocol

import (
	"crypto/sha256"
	"encoding/binary"

	"example.org/dsdp/wire"
)

// stateBlock is the number of positions in a block of KV state (ST-14).
const stateBlock = 64

// StateNames returns the hashes that identify a prefix's full KV blocks (ST-14).
func StateNames(profile []byte, layout string, scope []byte, tokens wire.Tokens) []Digest {
	text := sha256.Sum256([]byte(layout))
	start := append([]byte("dsdp-state-1"), profile...)
	name, names := Digest(sha256.Sum256(append(append(start, text[:]...), scope...))), []Digest{}
	for ; len(tokens) >= stateBlock; tokens = tokens[stateBlock:] {
		input := name[:]
		for _, token := range tokens[:stateBlock] {
			input = binary.BigEndian.AppendUint32(input, token)
		}
		name = sha256.Sum256(input)
		names = append(names, name)
	}
	return names
}

// Taker receives the blocks that one FETCH requested (ST-4, ST-7).
type Taker struct {
	Size, Until uint64 // block size and flow-control limit, in bytes
	Names       int
	due         []dueBlock
	received    uint64
	block       []byte
}

type dueBlock struct {
	number int // 1-based index into the requested names
	digest Digest
}

// Held records the block digests of a HELD message.
func (t *Taker) Held(held *wire.Held) *wire.Refusal {
	if len(held.Digests) != t.Names*len(Digest{}) {
		return wire.Refuse(wire.StateInvalid, "ST-7", "%d bytes of digests for %d names", len(held.Digests), t.Names)
	}
	for i := 0; i < t.Names; i++ {
		digest := Digest{}
		copy(digest[:], held.Digests[i*len(digest):])
		if digest != (Digest{}) {
			t.due = append(t.due, dueBlock{i + 1, digest})
		}
	}
	return nil
}

// Part consumes the next bytes and returns the numbers of the blocks that they complete.
func (t *Taker) Part(part *wire.Part) ([]int, *wire.Refusal) {
	if part.Offset != t.received {
		return nil, wire.Refuse(wire.StateInvalid, "ST-7", "bytes from %d on, where %d is next", part.Offset, t.received)
	}
	t.received += uint64(len(part.Data))
	if t.received > t.Until {
		return nil, wire.Refuse(wire.StateInvalid, "ST-4", "%d bytes, %d were granted", t.received, t.Until)
	}
	whole, data := []int{}, part.Data
	for len(data) > 0 {
		if len(t.due) == 0 {
			return nil, wire.Refuse(wire.StateInvalid, "ST-7", "%d bytes more than the blocks have", len(data))
		}
		taken := int(t.Size) - len(t.block)
		if taken > len(data) {
			taken = len(data)
		}
		t.block, data = append(t.block, data[:taken]...), data[taken:]
		if uint64(len(t.block)) < t.Size {
			break
		}
		if sha256.Sum256(t.block) != t.due[0].digest {
			return nil, wire.Refuse(wire.StateInvalid, "ST-7", "block %d has another digest", t.due[0].number)
		}
		whole = append(whole, t.due[0].number)
		t.due, t.block = t.due[1:], nil
	}
	return whole, nil
}
