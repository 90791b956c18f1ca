package protocol

import (
	"bytes"

	"example.org/dsdp/wire"
)

// Label identifies the last block of a log.
type Label struct {
	View   uint64
	Height uint64
}

// Below orders labels: by view, then by height.
func (l Label) Below(other Label) bool {
	return l.View < other.View || l.View == other.View && l.Height < other.Height
}

// Ledger is a voter's persistent state for one session (section 16.3).
type Ledger struct {
	Session   []byte
	Contract  wire.Contract
	Group     []byte
	Promised  uint64
	Model     string // from the ENLIST of the promised view
	Profile   []byte
	Text      string
	Drafters  uint64 // max_drafters and followers, for the leader of a later view (ROLE-1)
	Followers *uint64
	Log       *Prefix
	Label     Label
	Finish    *uint64
	Committed uint64 // position up to which the log is known to be committed
	Ended     bool   // the finish is committed, too
	Leader    any    // the open channel of the promised view's leader; nil: none
}

// NewLedger creates a ledger with an empty log.
func NewLedger(m *wire.Enlist) *Ledger {
	l := &Ledger{Session: m.Session, Contract: m.Contract, Group: m.Group, Log: ContractPrefix(&m.Contract, nil)}
	l.Committed = l.Log.Position()
	return l
}

func mismatch(clause, format string, values ...any) *wire.Refusal {
	return wire.Refuse(wire.LedgerMismatch, clause, format, values...)
}

// MemberNumber returns a node's index in a group, or -1 if it is not a member.
func MemberNumber(group, node []byte) int {
	for i, member := range wire.Members(group) {
		if bytes.Equal(member, node) {
			return i
		}
	}
	return -1
}

// CheckEnlist validates an ENLIST from a node. The ledger is
// nil where the voter does not know the session.
func CheckEnlist(l *Ledger, m *wire.Enlist, own, from []byte) *wire.Refusal {
	members := wire.Members(m.Group)
	if !bytes.Equal(members[m.View%uint64(len(members))], from) {
		return mismatch("Q-11", "view %d is not the sender's", m.View)
	}
	if MemberNumber(m.Group, own) < 0 {
		return mismatch("Q-11", "this node is not in the group")
	}
	if m.Committed < uint64(len(m.Contract.Prompt)) {
		return mismatch("Q-17", "committed %d lies within the prompt", m.Committed)
	}
	if l == nil {
		return nil
	}
	if !bytes.Equal(m.Group, l.Group) || !bytes.Equal(wire.EncodeRecord(&m.Contract), wire.EncodeRecord(&l.Contract)) {
		return mismatch("Q-12", "the session has another contract or group")
	}
	if m.View < l.Promised {
		return wire.Refuse(wire.ViewStale, "Q-13", "view %d, promised is %d", m.View, l.Promised)
	}
	if m.View == l.Promised && bytes.Equal(own, from) {
		return wire.Refuse(wire.ViewStale, "Q-15", "view %d was promised to this node before", m.View)
	}
	if m.View > l.Promised && l.Leader != nil {
		return wire.Refuse(wire.LeaderAlive, "Q-14", "the leader of view %d is connected", l.Promised)
	}
	return nil
}

// Promise applies a validated ENLIST, and returns the log report.
func (l *Ledger) Promise(m *wire.Enlist) *wire.Enlisted {
	l.Promised, l.Model, l.Profile, l.Text = m.View, m.Model, m.Profile, m.ProfileText
	l.Drafters, l.Followers = wire.Or(m.MaxDrafters, 0), m.Followers
	digest := l.Log.Digest()
	return &wire.Enlisted{View: l.Label.View, Height: l.Label.Height, Committed: l.Committed, Position: l.Log.Position(),
		Digest: digest[:], Tokens: l.Log.From(m.Committed), Finish: l.Finish}
}

// Prepare accepts a block, or refuses it and changes nothing. It reports whether the
// log changed: a duplicate changes nothing, but gets another vote.
func (l *Ledger) Prepare(m *wire.Prepare) (bool, *wire.Refusal) {
	if m.View != l.Promised {
		return false, mismatch("Q-21", "view %d, promised is %d", m.View, l.Promised)
	}
	if m.Position < uint64(len(l.Contract.Prompt)) || !l.Log.Has(m.Position, m.Base) {
		return false, mismatch("Q-22", "the base at %d is no prefix of the log, which ends at %d", m.Position, l.Log.Position())
	}
	if token, found := wire.Outside(m.Tokens, l.Contract.VocabularySize); found {
		return false, mismatch("Q-25", "token %d in a vocabulary of %d", token, l.Contract.VocabularySize)
	}
	block := NewPrefix(l.Log.At(m.Position), m.Tokens...)
	end := m.Position + block.Position()
	if digest := block.Digest(); !digest.Is(m.Digest) {
		return false, mismatch("Q-25", "base and tokens give another digest")
	}
	label := Label{m.View, m.Height}
	if l.Label.View == m.View && !l.Label.Below(label) {
		if !l.Log.Has(end, m.Digest) {
			return false, mismatch("Q-23", "height %d was another block", m.Height)
		}
		return false, nil
	}
	if end < l.Committed || l.Committed > m.Position && block.At(l.Committed-m.Position) != l.Log.At(l.Committed) {
		return false, mismatch("Q-22", "tokens up to %d are committed", l.Committed)
	}
	if l.Ended && (end != l.Log.Position() || m.Finish == nil || *m.Finish != *l.Finish) {
		return false, mismatch("Q-25", "the stream has ended at %d", l.Log.Position())
	}
	l.Log.Cut(m.Position)
	l.Log.Append(m.Tokens...)
	l.Label, l.Finish = label, m.Finish
	return true, nil
}

// Commit records how much of the log is committed.
func (l *Ledger) Commit(m *wire.Commit) *wire.Refusal {
	if m.View != l.Promised {
		return mismatch("Q-21", "view %d, promised is %d", m.View, l.Promised)
	}
	label := Label{m.View, m.Height}
	if l.Label.Below(label) || m.Position < uint64(len(l.Contract.Prompt)) || !l.Log.Has(m.Position, m.Digest) {
		return mismatch("Q-39", "the log has no block %d of view %d at %d", m.Height, m.View, m.Position)
	}
	if m.Position > l.Committed {
		l.Committed = m.Position
	}
	if l.Finish != nil && l.Label == label && m.Position == l.Log.Position() {
		l.Ended = true
	}
	return nil
}

// Suspects reports whether the session is unfinished and has no connected leader.
func (l *Ledger) Suspects() bool {
	return l.Leader == nil && !l.Ended
}

// Turn returns how many turns member `number` comes after the promised view's leader, and the next
// view that this member would lead.
func Turn(promised, number, n uint64) (distance, view uint64) {
	distance = (number+n-promised%n+n-1)%n + 1
	return distance, promised + distance
}
