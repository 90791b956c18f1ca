package protocol

import "example.org/dsdp/wire"

// Rounds is the state that both ends of a verify channel track (section 14).
type Rounds struct {
	Contract   *wire.Contract
	Prefix     *Prefix // the verified prefix; VERDICT extends it (V-4)
	MaxNodes   uint64
	MaxContext uint64
	Verdicts   uint64
	Waiting    *wire.Verify // has no VERDICT yet
	Finished   bool
}

// Assigned validates the reply to ASSIGN and records its limits (S-6, S-14).
func (r *Rounds) Assigned(m *wire.Assigned) *wire.Refusal {
	r.MaxNodes, r.MaxContext = m.MaxNodes, m.MaxContext
	return CheckTarget(r.Contract, m.Model, m.Profile)
}

// Verify validates a VERIFY on the verifier's side (V-3, V-2, V-4, V-5).
func (r *Rounds) Verify(m *wire.Verify, features Features) *wire.Refusal {
	if r.Waiting != nil {
		return wire.Refuse(wire.Overloaded, "V-3", "round %d has no verdict yet", r.Waiting.Round)
	}
	if r.Finished {
		return unexpected("V-3", "the stream has ended")
	}
	if refusal := r.checkVerify(m, features); refusal != nil {
		return refusal
	}
	r.Waiting = m
	return nil
}

// Follow validates a FOLLOW on the verifier's side, and extends the prefix (V-14).
func (r *Rounds) Follow(m *wire.Follow) *wire.Refusal {
	if r.Finished {
		return unexpected("V-14", "the stream has ended")
	}
	if m.Position != r.Prefix.Position() || !r.Prefix.Has(m.Position, m.Base) {
		return wire.Refuse(wire.PrefixUnknown, "V-14", "a base at %d, the prefix ends at %d", m.Position, r.Prefix.Position())
	}
	for i, token := range m.Tokens {
		if uint64(token) >= r.Contract.VocabularySize || Ending(r.Contract, m.Position+uint64(i)+1, token, r.MaxContext) != nil {
			return wire.Refuse(wire.AdvanceInvalid, "V-14", "token %d ends the stream, or is in no vocabulary", token)
		}
	}
	r.Prefix.Append(m.Tokens...)
	return nil
}

// Verdict validates a VERDICT on the leader's side, and extends the prefix (V-2, V-6). It returns
// the new tokens, and how many of them were accepted drafts.
func (r *Rounds) Verdict(m *wire.Verdict) (tokens wire.Tokens, accepted int, refusal *wire.Refusal) {
	if r.Waiting == nil {
		return nil, 0, unexpected("V-1", "a verdict that nobody asked for")
	}
	path, tokens, refusal := r.CheckVerdict(m)
	if refusal != nil {
		return nil, 0, refusal
	}
	r.Prefix.Append(tokens...)
	r.said(m)
	return tokens, len(path), nil
}

// said records a VERDICT whose tokens have already been appended to the prefix.
func (r *Rounds) said(m *wire.Verdict) {
	r.Waiting, r.Finished = nil, m.Finish != nil
	r.Verdicts++
}
