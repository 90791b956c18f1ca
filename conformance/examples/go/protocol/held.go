package protocol

import (
	"bytes"

	"example.org/dsdp/wire"
)

// Held is the part of a stream that a client has received. It validates what follows (S-7 to S-10).
type Held struct {
	Contract *wire.Contract // nil if only a RESUME has been seen
	Position uint64
	Digest   Digest
	Tokens   wire.Tokens // the output tokens that this client has received
	Finish   *uint64
	ended    bool
}

// NewHeld starts from the prompt.
func NewHeld(contract *wire.Contract) *Held {
	prompt := ContractPrefix(contract, nil)
	return &Held{Contract: contract, Position: prompt.Position(), Digest: prompt.Digest(), Tokens: wire.Tokens{}}
}

// Opened validates OPENED (S-7, S-14, Q-1).
func (h *Held) Opened(m *wire.Opened) *wire.Refusal {
	if m.Position != h.Position {
		return wire.Refuse(wire.PrefixUnknown, "S-7", "position %d, the prefix here ends at %d", m.Position, h.Position)
	}
	if h.Contract == nil {
		return nil
	}
	if (m.Group != nil) != (h.Contract.CommitProfile == wire.ProfileQuorum) {
		return wire.Refuse(wire.MessageInvalid, "Q-1", "a group belongs to the commit profile quorum, and to no other")
	}
	return CheckTarget(h.Contract, m.Model, m.Profile)
}

// CheckTarget checks the serving model and numeric profile against the contract (S-14, S-6).
func CheckTarget(c *wire.Contract, model string, profile []byte) *wire.Refusal {
	if c.Model != "" && c.Model != model {
		return wire.Refuse(wire.ModelUnavailable, "S-14", "model %q, asked for was %q", model, c.Model)
	}
	if c.Profile != nil && !bytes.Equal(c.Profile, profile) {
		return wire.Refuse(wire.ProfileMismatch, "S-14", "another numeric profile than the contract's")
	}
	return nil
}

// Block validates a BLOCK and appends its tokens (S-8).
func (h *Held) Block(m *wire.Block) *wire.Refusal {
	refuse := func(format string, values ...any) *wire.Refusal {
		return wire.Refuse(wire.AdvanceInvalid, "S-8", format, values...)
	}
	if m.Position != h.Position {
		return refuse("a block at %d, the prefix ends at %d", m.Position, h.Position)
	}
	position, digest, ended := h.Position, h.Digest, h.ended
	for _, token := range m.Tokens {
		if ended {
			return refuse("a token behind the end of the stream")
		}
		position, digest = position+1, digest.Then(token)
		if h.Contract != nil {
			if uint64(token) >= h.Contract.VocabularySize {
				return refuse("token %d in a vocabulary of %d", token, h.Contract.VocabularySize)
			}
			ended = Ending(h.Contract, position, token, 1<<63) != nil
		}
	}
	h.Position, h.Digest, h.ended = position, digest, ended
	h.Tokens = append(h.Tokens, m.Tokens...)
	return nil
}

// End validates END (S-10). Only after it is the stream complete.
func (h *Held) End(m *wire.End) *wire.Refusal {
	if m.Position != h.Position || !h.Digest.Is(m.Digest) {
		return wire.Refuse(wire.AdvanceInvalid, "S-10", "END names a prefix at %d, that here ends at %d", m.Position, h.Position)
	}
	h.Finish = &m.Finish
	return nil
}
