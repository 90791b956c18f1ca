package replay

import (
	"fmt"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// session is what the transcript shows of one session, on all its channels.
type session struct {
	id       []byte
	contract *wire.Contract
	trie     *protocol.Trie // set if the recording node leads the session
	enlists  bool           // the recording node enlists voters itself
}

func (r *reader) session(id []byte) *session {
	if r.sessions[string(id)] == nil {
		r.sessions[string(id)] = &session{id: id}
	}
	return r.sessions[string(id)]
}

// follower tracks one channel. Only the fields for the channel's plane are set.
type follower struct {
	*protocol.Channel
	line    *line
	session *session

	held     *protocol.Held
	drafts   *protocol.Drafts
	credit   uint64
	greatest uint64
	rounds   *protocol.Rounds

	view      uint64
	committed uint64
	voted     uint64
	prepared  map[uint64][]byte // digests by height
}

// take creates a follower for an opening message.
func (r *reader) take(l *line, channel *protocol.Channel, message wire.Message) *follower {
	f := &follower{Channel: channel, line: l}
	switch m := message.(type) {
	case *wire.Open:
		f.session = r.session(m.Session)
		f.session.contract = &m.Contract
		f.held = protocol.NewHeld(&m.Contract)
	case *wire.Resume:
		f.session = r.session(m.Session)
		f.held = &protocol.Held{Contract: f.session.contract, Position: m.Position, Tokens: wire.Tokens{}}
		copy(f.held.Digest[:], m.Digest)
	case *wire.Attach:
		f.session = r.session(m.Session)
		f.drafts, f.credit, f.greatest = protocol.NewDrafts(&m.Contract, m.Committed), m.Credit, m.Credit
	case *wire.Assign:
		f.session = r.session(m.Session)
		f.rounds = &protocol.Rounds{Contract: &m.Contract, Prefix: protocol.ContractPrefix(&m.Contract, m.Committed)}
		if channel.Mine && f.session.trie == nil {
			trie := protocol.NewTrie(f.rounds.Prefix.Position(), f.rounds.Prefix.Digest())
			trie.MaxNodes, trie.MaxAhead = 1<<31, 1<<31
			f.session.trie = trie
			r.order = append(r.order, f.session)
		}
	case *wire.Enlist:
		f.session = r.session(m.Session)
		f.session.enlists = f.session.enlists || channel.Mine
		f.view, f.prepared = m.View, map[uint64][]byte{}
	}
	channel.Seat = f
	r.channels = append(r.channels, f)
	return f
}

// judge validates and applies a message from the peer, as the recording node's role requires.
func (r *reader) judge(l *line, channel *protocol.Channel, message wire.Message) *wire.Refusal {
	if refusal := r.judgeVoter(l, channel, message); refusal != nil {
		return refusal
	}
	f, _ := channel.Seat.(*follower)
	if f == nil {
		r.take(l, channel, message)
		return nil
	}
	if refusal := f.judge(message); refusal != nil {
		return refusal
	}
	channel.Follow(message)
	return nil
}

// judgeVoter returns the refusal, if any, of the recording node's voter.
func (r *reader) judgeVoter(l *line, channel *protocol.Channel, message wire.Message) *wire.Refusal {
	if channel.Mine {
		return nil
	}
	if m, resumes := message.(*wire.Resume); resumes && !r.session(m.Session).enlists {
		_, refusal := r.voter.CheckResume(m)
		return refusal
	}
	if channel.Plane != "commit" {
		return nil
	}
	if m, opens := message.(*wire.Enlist); opens && r.session(m.Session).enlists {
		return nil
	}
	if f, _ := channel.Seat.(*follower); f != nil && f.session.enlists {
		return nil
	}
	if _, failed := message.(*wire.Error); failed {
		r.voter.Lost(channel)
		return nil
	}
	for _, reply := range r.voter.Take(channel, l.Peer, message) {
		if reply.Refusal != nil && reply.Channel == any(channel) {
			return reply.Refusal
		}
	}
	return nil
}

// judge validates the peer's messages after the opening one.
func (f *follower) judge(message wire.Message) *wire.Refusal {
	switch m := message.(type) {
	case *wire.Opened:
		return f.held.Opened(m)
	case *wire.Block:
		return f.held.Block(m)
	case *wire.End:
		return f.held.End(m)
	case *wire.Propose:
		refusal := protocol.CheckPropose(m, f.Opener.(*wire.Attach).Contract.VocabularySize, f.line.Features)
		if refusal != nil {
			return refusal
		}
		f.drafts.Propose(m)
		if uint64(f.drafts.Outstanding()) > f.greatest {
			return wire.Refuse(wire.CreditExceeded, "D-6", "%d of %d nodes", f.drafts.Outstanding(), f.greatest)
		}
		if f.session.trie != nil {
			f.session.trie.Graft(protocol.ProposalOf(fmt.Sprintf("%p", f), m))
		}
	case *wire.Advance:
		f.give(m)
		return f.drafts.Advance(m)
	case *wire.Assigned:
		return f.rounds.Assigned(m)
	case *wire.Verify:
		return f.rounds.Verify(m, f.line.Features)
	case *wire.Follow:
		return f.rounds.Follow(m)
	case *wire.Verdict:
		return f.verdict(m)
	case *wire.Vote:
		digest, sent := f.prepared[m.Height]
		if m.View != f.view || !sent || string(digest) != string(m.Digest) {
			return wire.Refuse(wire.LedgerMismatch, "Q-24", "a vote for height %d, which was not proposed so", m.Height)
		}
		f.voted = m.Height
	case *wire.Commit:
		f.committed = m.Position
	}
	return nil
}

// follow applies a message from the recording node, which is assumed to be valid.
func (r *reader) follow(l *line, channel *protocol.Channel, message wire.Message) {
	f, _ := channel.Seat.(*follower)
	if f == nil {
		r.take(l, channel, message)
		return
	}
	switch m := message.(type) {
	case *wire.Block:
		f.held.Block(m)
	case *wire.End:
		f.held.End(m)
		if f.session.trie != nil {
			f.session.trie.End()
		}
	case *wire.Propose:
		f.drafts.Propose(m)
	case *wire.Advance:
		f.give(m)
		f.drafts.Advance(m)
	case *wire.Assigned:
		f.rounds.Assigned(m)
	case *wire.Verify:
		f.rounds.Waiting = m
	case *wire.Follow:
		f.rounds.Follow(m)
	case *wire.Verdict:
		f.rounds.Verdict(m)
	case *wire.Prepare:
		f.prepared[m.Height] = m.Digest
	case *wire.Commit:
		f.committed = m.Position
	case *wire.Vote:
		f.voted = m.Height
	case *wire.Error:
		r.voter.Lost(channel)
	}
}

func (f *follower) give(m *wire.Advance) {
	if f.credit = wire.Or(m.Credit, f.credit); f.credit > f.greatest {
		f.greatest = f.credit
	}
}

func (f *follower) verdict(m *wire.Verdict) *wire.Refusal {
	tokens, accepted, refusal := f.rounds.Verdict(m)
	if refusal == nil {
		f.session.trie.Advance(tokens, accepted)
	}
	return refusal
}

// closed tells the voter that a connection's channels are gone.
func (r *reader) closed(l *line) {
	for _, channel := range l.Channels {
		r.voter.Lost(channel)
	}
}

func (f *follower) describe() map[string]any {
	about := map[string]any{"connection": f.line.number, "channel": f.Number, "plane": f.Plane, "opened_by": "in",
		"state": [...]string{protocol.Opening: "opening", protocol.Answered: "answered", protocol.Closed: "closed"}[f.State]}
	if f.Mine {
		about["opened_by"] = "out"
	}
	switch {
	case f.held != nil:
		about["position"], about["digest"], about["tokens"] = f.held.Position, f.held.Digest, f.held.Tokens
		if f.held.Finish != nil {
			about["finish"] = *f.held.Finish
		}
	case f.drafts != nil:
		about["position"], about["digest"] = f.drafts.Verified.Position(), f.drafts.Verified.Digest()
		about["drafted"], about["outstanding"], about["credit"] = f.drafts.Drafted(), f.drafts.Outstanding(), f.credit
	case f.rounds != nil:
		about["position"], about["digest"] = f.rounds.Prefix.Position(), f.rounds.Prefix.Digest()
		about["verdicts"], about["waiting"] = f.rounds.Verdicts, f.rounds.Waiting != nil
	default:
		about["view"], about["committed"], about["voted"] = f.view, f.committed, f.voted
	}
	return about
}
