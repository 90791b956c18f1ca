package protocol

import "example.org/dsdp/wire"

// Voter keeps a node's ledgers (sections 16.5, 16.6) and returns the replies to send. The caller
// must persist what Changed reports before it sends them.
type Voter struct {
	Own     []byte
	Ledgers map[string]*Ledger
	// Forgotten holds the ids of deleted sessions, which must not be recreated.
	Forgotten map[string]bool
	// Changed is called for each promise and each block, before the reply is returned.
	Changed func(l *Ledger, begun bool, block *wire.Prepare)
	seats   map[any]*Ledger // by open channel
}

// Reply is a message, or a refusal that ends the channel.
type Reply struct {
	Channel any
	Message wire.Message
	Refusal *wire.Refusal
}

// NewVoter creates a voter without ledgers.
func NewVoter(own []byte) *Voter {
	return &Voter{Own: own, Ledgers: map[string]*Ledger{}, Forgotten: map[string]bool{}, seats: map[any]*Ledger{},
		Changed: func(*Ledger, bool, *wire.Prepare) {}}
}

// Ledger returns the ledger of an open channel, or nil if the channel is closed.
func (v *Voter) Ledger(channel any) *Ledger {
	return v.seats[channel]
}

// Take handles a message on a commit channel from an authenticated node.
func (v *Voter) Take(channel any, from []byte, message wire.Message) []Reply {
	if m, opens := message.(*wire.Enlist); opens {
		return v.enlist(channel, from, m)
	}
	l := v.seats[channel]
	if l == nil {
		return nil
	}
	var refusal *wire.Refusal
	switch m := message.(type) {
	case *wire.Prepare:
		var taken bool
		if taken, refusal = l.Prepare(m); refusal == nil {
			if taken {
				v.Changed(l, false, m)
			}
			return []Reply{{Channel: channel, Message: &wire.Vote{View: m.View, Height: m.Height, Digest: m.Digest}}}
		}
	case *wire.Commit:
		refusal = l.Commit(m)
	case *wire.Dismiss:
		v.Lost(channel)
		if m.Reason == wire.DismissSessionEnded && l.Label == (Label{}) {
			v.Forget(l)
		}
	}
	if refusal == nil {
		return nil
	}
	v.Lost(channel)
	return []Reply{{Channel: channel, Refusal: refusal}}
}

func (v *Voter) enlist(channel any, from []byte, m *wire.Enlist) []Reply {
	l := v.Ledgers[string(m.Session)]
	if v.Forgotten[string(m.Session)] {
		return []Reply{{Channel: channel, Refusal: wire.Refuse(wire.SessionUnknown, "Q-63", "the session was forgotten")}}
	}
	if refusal := CheckEnlist(l, m, v.Own, from); refusal != nil {
		return []Reply{{Channel: channel, Refusal: refusal}}
	}
	begun := l == nil
	if begun {
		l = NewLedger(m)
		v.Ledgers[string(m.Session)] = l
	}
	var replies []Reply
	if l.Leader != nil {
		replies = append(replies, Reply{Channel: l.Leader,
			Refusal: wire.Refuse(wire.SessionExists, "Q-16", "the leader of view %d has a newer channel", m.View)})
		v.Lost(l.Leader)
	}
	enlisted := l.Promise(m)
	l.Leader = channel
	v.seats[channel] = l
	v.Changed(l, begun, nil)
	return append(replies, Reply{Channel: channel, Message: enlisted})
}

// Lost cleans up after a channel, however it ended.
func (v *Voter) Lost(channel any) {
	if l := v.seats[channel]; l != nil {
		delete(v.seats, channel)
		if l.Leader == channel {
			l.Leader = nil
		}
	}
}

// Forget deletes a ledger but remembers its session id.
func (v *Voter) Forget(l *Ledger) {
	delete(v.Ledgers, string(l.Session))
	v.Forgotten[string(l.Session)] = true
}

// CheckResume validates the prefix that a resuming client claims to have.
func (v *Voter) CheckResume(m *wire.Resume) (*Ledger, *wire.Refusal) {
	l := v.Ledgers[string(m.Session)]
	if l == nil {
		return nil, wire.Refuse(wire.SessionUnknown, "Q-50", "no session %x", m.Session)
	}
	if m.Position < uint64(len(l.Contract.Prompt)) || m.Position <= l.Committed && !l.Log.Has(m.Position, m.Digest) {
		return nil, wire.Refuse(wire.PrefixUnknown, "Q-52", "the committed prefix at %d is another one", m.Position)
	}
	return l, nil
}
