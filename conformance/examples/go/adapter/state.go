package adapter

import (
	"crypto/sha256"
	"encoding/binary"

	"example.org/dsdp/protocol"
	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

// tm1State returns the digests of the full blocks of TM-1's KV state (ST-15).
func tm1State(tokens wire.Tokens) []protocol.Digest {
	digests, context, block := []protocol.Digest{}, sampling.EmptyContext, []byte{}
	for i, token := range tokens {
		context = context.After(token)
		value := context
		for step := uint32(1); ; step++ {
			block = binary.BigEndian.AppendUint64(block, uint64(value))
			if step == 8 {
				break
			}
			value = value.After(step)
		}
		if i%64 == 63 {
			digests, block = append(digests, sha256.Sum256(block)), nil
		}
	}
	return digests
}

// tm1Layers returns each token's input activation for a layer; layer 16 means the output of the
// last layer (S-TM1-6).
func tm1Layers(tokens wire.Tokens, layer uint32) [][]byte {
	rows, context := [][]byte{}, sampling.EmptyContext
	for _, token := range tokens {
		row, after := uint64(token), context.After(token)
		if layer == 16 {
			row = uint64(after)
		} else if layer > 0 {
			row ^= uint64(context.After(layer))
		}
		rows, context = append(rows, binary.BigEndian.AppendUint64(nil, row)), after
	}
	return rows
}

func taker(in *struct {
	Size, Until uint64
	Names       int
	Steps       []struct {
		Held  *wire.Held
		Part  *wire.Part
		Grant *wire.Grant
	}
}) (any, error) {
	taking, results := protocol.Taker{Size: in.Size, Until: in.Until, Names: in.Names}, [][]int{}
	for _, step := range in.Steps {
		switch {
		case step.Held != nil:
			if refusal := taking.Held(step.Held); refusal != nil {
				return nil, refusal
			}
		case step.Grant != nil:
			taking.Until = step.Grant.Until
		default:
			whole, refusal := taking.Part(step.Part)
			if refusal != nil {
				return nil, refusal
			}
			results = append(results, whole)
		}
	}
	return struct{ Results [][]int }{results}, nil
}
