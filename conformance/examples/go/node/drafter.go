package node

import (
	"bytes"

	"example.org/dsdp/protocol"
	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

// drafter is this node's drafting state for one session (section 12).
type drafter struct {
	port     *port
	model    *sampling.Model
	contract *wire.Contract
	rule     wire.Sampling
	drafts   *protocol.Drafts
	credit   uint64
	window   uint64
	end      uint64           // nothing is proposed beyond this position (D-16)
	root     sampling.Context // model context after the verified prefix
	ahead    *protocol.Prefix // the verified prefix and the chain drafted below it
	context  sampling.Context // model context after ahead
	stopped  bool             // ahead ends with a stop token
}

// checkVocabulary is the check that drafters and verifiers share (S-3).
func checkVocabulary(c *wire.Contract, model *sampling.Model) *wire.Refusal {
	if c.VocabularySize != model.Vocabulary || !bytes.Equal(c.VocabularyDigest, model.VocabularyDigest()) {
		return wire.Refuse(wire.VocabularyMismatch, "S-3", "a vocabulary of %d entries (%x), here are %d (%x)",
			c.VocabularySize, c.VocabularyDigest[:4], model.Vocabulary, model.VocabularyDigest()[:4])
	}
	return nil
}

// attach accepts or refuses a session as its drafter (D-2).
func (n *Node) attach(p *port, m *wire.Attach) *wire.Refusal {
	if refusal := checkVocabulary(&m.Contract, n.draft); refusal != nil {
		return refusal
	}
	rule := m.Contract.Sampling
	switch rule.Method {
	case wire.MethodCoupled:
	case wire.MethodOwn:
		// The target's sampling method is unknown, so guess the most likely token (S-22).
		rule.Temperature = 0
	default:
		return wire.Refuse(wire.MethodUnsupported, "S-4", "method %d", rule.Method)
	}
	if length := uint64(len(m.Contract.Prompt) + len(m.Committed)); length >= n.MaxContext {
		return wire.Refuse(wire.ContextTooLong, "D-2", "%d tokens, the context holds %d", length, n.MaxContext)
	}
	if n.drafting >= maxSessions {
		return busy("D-2")
	}
	d := &drafter{port: p, model: n.draft, contract: &m.Contract, rule: rule, credit: m.Credit, window: m.Window}
	d.drafts = protocol.NewDrafts(&m.Contract, m.Committed)
	d.end = uint64(len(m.Contract.Prompt)) + m.Contract.MaxTokens
	if d.end > n.MaxContext {
		d.end = n.MaxContext
	}
	d.root = sampling.EmptyContext.After(m.Contract.Prompt...).After(m.Committed...)
	d.restart()
	n.drafting++
	over := func() { n.drafting-- }
	p.take = func(message wire.Message) *wire.Refusal {
		switch m := message.(type) {
		case *wire.Advance:
			return d.advance(m)
		case *wire.Detach:
			over()
		}
		return nil
	}
	p.lost = func(*wire.Refusal) { over() }
	p.send(&wire.Attached{Model: n.draft.Name()})
	d.draft()
	return nil
}

// busy returns the OVERLOADED refusal for a new session (E-8).
func busy(clause string) *wire.Refusal {
	refusal := wire.Refuse(wire.Overloaded, clause, "no room for one more session")
	refusal.RetryMs = uint64(1000 + draw(1000))
	return refusal
}

// restart discards the drafted chain and starts again from the verified prefix.
func (d *drafter) restart() {
	verified := d.drafts.Verified
	d.ahead = protocol.NewPrefix(verified.Digest())
	d.context, d.stopped = d.root, false
}

// advance extends the verified prefix and keeps drafts that continue it (D-7, D-16).
func (d *drafter) advance(m *wire.Advance) *wire.Refusal {
	before := d.drafts.Verified.Position()
	if refusal := d.drafts.Advance(m); refusal != nil {
		return refusal
	}
	d.credit, d.window = wire.Or(m.Credit, d.credit), wire.Or(m.Window, d.window)
	verified := d.drafts.Verified
	d.root = d.root.After(verified.From(before)...)
	digest := verified.Digest()
	if moved := verified.Position() - before; d.ahead.Has(moved, digest[:]) {
		d.ahead = protocol.NewPrefix(digest, d.ahead.From(moved)...)
	} else {
		d.restart()
	}
	d.draft()
	return nil
}

// draft proposes chains of window tokens while credit remains. If no drafts are outstanding, a
// shorter chain is allowed (D-6, D-17).
func (d *drafter) draft() {
	for !d.port.closed && !d.stopped {
		free := int64(d.credit) - int64(d.drafts.Outstanding())
		length := int64(d.window)
		if free < length && d.drafts.Outstanding() == 0 {
			length = free
		}
		position := d.drafts.Verified.Position() + d.ahead.Position()
		if left := int64(d.end) - int64(position); left < length {
			length = left
		}
		if length <= 0 || length > free {
			return
		}
		base := d.ahead.Digest()
		m := &wire.Propose{Position: position, Base: base.Short()}
		for int64(len(m.Tokens)) < length && !d.stopped {
			token, _, err := d.model.Next(d.context, &d.rule, position+uint64(len(m.Tokens)))
			if err != nil {
				d.port.refuse(wire.Refuse(wire.ComputeFailed, "D-8", "%v", err))
				return
			}
			m.Tokens = append(m.Tokens, token)
			d.ahead.Append(token)
			d.context = d.context.After(token)
			for _, stop := range d.contract.StopTokens {
				d.stopped = d.stopped || stop == token
			}
		}
		if d.port.peer.features.Has(wire.FeatureScores) {
			score := byte(sampling.Score(d.model.Agreement, 1<<16))
			m.Scores = bytes.Repeat([]byte{score}, len(m.Tokens))
		}
		d.drafts.Propose(m)
		d.port.send(m)
	}
}
