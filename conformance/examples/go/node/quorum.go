package node

import (
	"time"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// Timeouts and limits for a leader's commit channels (section 16.8, Q-36).
const (
	votePatience    = 2 * time.Second
	resignationTime = 2 * time.Second
	watchTime       = 250 * time.Millisecond
	maxUncommitted  = 16
	maxPrepared     = 1 << 18 // maximum tokens in one PREPARE
)

// quorum is the leader's state for one view (leadership term) of a session (sections 16.5 to 16.8).
type quorum struct {
	*session
	view      uint64
	group     []byte
	members   []*member
	own       int
	known     uint64 // position known to be committed, sent in ENLIST
	adopted   bool
	height    uint64  // height (sequence number) of the last block
	blocks    []block // proposed in this view, not committed yet
	committed uint64  // height of the last committed block
	majority  time.Time
	timer     *timer
}

// block is a proposed log entry. It covers all tokens up to a position.
type block struct {
	height uint64
	end    uint64
	finish *uint64
}

// member is one voter of the group.
type member struct {
	id       []byte
	port     *port
	report   *wire.Enlisted
	asked    time.Time // when the last ENLIST was sent
	due      time.Time // start of the wait for a reply; zero if not waiting
	prepared uint64    // end position of the last PREPARE on this channel
	sent     map[uint64]protocol.Digest
	vote     uint64 // highest height voted for in this view; survives channel loss
	gone     bool   // the voter has forgotten the session
}

func newQuorum(s *session, group []byte, view uint64) *quorum {
	q := &quorum{session: s, view: view, group: group, known: s.verified.Position(), majority: time.Now()}
	q.own = protocol.MemberNumber(group, s.node.Identity.NodeID)
	for _, id := range wire.Members(group) {
		q.members = append(q.members, &member{id: id})
	}
	q.timer = s.node.after(watchTime, q.watch)
	return q
}

// founds reports whether this is the session's first view, whose prefix is already known.
func (q *quorum) founds() bool {
	return q.view == 0
}

// enlist sends ENLIST to the connected members, and to this node's voter last.
func (q *quorum) enlist() {
	if q.over {
		return
	}
	reported := 0
	for i, m := range q.members {
		if i != q.own && m.report != nil {
			reported++
		}
	}
	for i, m := range q.members {
		if m.port != nil || m.gone || i == q.own && (reported+1 < protocol.Majority(len(q.members)) || !m.asked.IsZero()) {
			continue
		}
		if b := q.node.neighbour(m.id, wire.RoleVoter); b != nil && time.Since(m.asked) >= votePatience {
			q.ask(m, b)
		}
	}
}

func (q *quorum) ask(m *member, b *neighbour) {
	m.asked, m.due = time.Now(), time.Now()
	m.report, m.prepared, m.sent = nil, 0, map[uint64]protocol.Digest{}
	enlist := &wire.Enlist{Session: q.id, Contract: *q.contract, Group: q.group, View: q.view, Committed: q.known,
		Model: q.model, Profile: q.profile, ProfileText: q.text, MaxDrafters: &q.max, Followers: q.followers}
	take := func(message wire.Message) *wire.Refusal { return q.hear(m, message) }
	m.port = b.open(enlist, take, func(why *wire.Refusal) { q.lost(m, b, why) })
}

func (q *quorum) hear(m *member, message wire.Message) *wire.Refusal {
	switch answer := message.(type) {
	case *wire.Enlisted:
		m.due = time.Time{}
		return q.enlisted(m, answer)
	case *wire.Vote:
		return q.voted(m, answer)
	}
	return nil
}

// enlisted records a voter's log report. Once a majority that includes this node's voter has
// reported, the leader continues from the best log.
func (q *quorum) enlisted(m *member, report *wire.Enlisted) *wire.Refusal {
	if refusal := protocol.CheckReport(report); refusal != nil {
		return refusal
	}
	if q.adopted {
		if report.Committed > q.verified.Position() {
			return wire.Refuse(wire.LedgerMismatch, "Q-31", "committed up to %d, the chain ends at %d", report.Committed, q.verified.Position())
		}
		m.report = report
		q.catchUp(m)
		return nil
	}
	m.report = report
	var reports []*wire.Enlisted
	var from []*member
	for _, other := range q.members {
		if other.report != nil {
			reports, from = append(reports, other.report), append(from, other)
		}
	}
	if q.members[q.own].report == nil || len(reports) < protocol.Majority(len(q.members)) {
		q.enlist()
		return nil
	}
	adopted, which, refusal := protocol.Adopt(q.verified, reports)
	if refusal != nil {
		from[which].port.refuse(refusal)
		q.resign(wire.Refuse(wire.QuorumLost, "Q-31", "the voters' logs contradict each other"))
		return nil
	}
	q.adopt(adopted)
	return nil
}

// adopt continues from the best log, and proposes its new tokens again as one block.
func (q *quorum) adopt(adopted *protocol.Adopted) {
	q.adopted, q.height = true, adopted.Height
	if adopted.Anew {
		q.verified, q.finish = adopted.Chain, adopted.Finish
		q.delivered = q.verified.Position()
		q.plant()
		q.height--
		q.propose(adopted.Finish)
	}
	q.link()
	q.ready()
}

// propose creates a block of everything up to the end of the verified prefix.
func (q *quorum) propose(finish *uint64) {
	q.height++
	q.blocks = append(q.blocks, block{q.height, q.verified.Position(), finish})
	for _, m := range q.members {
		q.catchUp(m)
	}
}

// catchUp sends an enlisted voter the tokens that it lacks. It sends nothing until this view
// has a block.
func (q *quorum) catchUp(m *member) {
	if m.port == nil || m.report == nil || len(q.blocks) == 0 && q.committed == 0 {
		return
	}
	base, first := m.prepared, len(m.sent) == 0
	if first {
		base = m.report.Committed
	}
	if lacks := q.verified.Position() - base; lacks > maxPrepared {
		m.port.refuse(wire.Refuse(wire.ContextTooLong, "Q-33", "%d tokens are more than a PREPARE holds", lacks))
		return
	}
	var finish *uint64
	if len(q.blocks) > 0 {
		finish = q.blocks[len(q.blocks)-1].finish
	}
	prepare := protocol.CatchUp(q.verified, base, q.view, q.height, finish)
	m.prepared, m.sent[q.height] = q.verified.Position(), q.verified.Digest()
	if m.due.IsZero() {
		m.due = time.Now()
	}
	m.port.send(prepare)
	if first && q.committed > 0 {
		q.commit(m)
	}
}

// commit tells a voter how much is committed.
func (q *quorum) commit(m *member) {
	end := q.known
	digest := q.verified.At(end)
	m.port.send(&wire.Commit{View: q.view, Height: q.committed, Position: end, Digest: digest[:]})
}

// voted counts a vote.
func (q *quorum) voted(m *member, vote *wire.Vote) *wire.Refusal {
	digest, sent := m.sent[vote.Height]
	if vote.View != q.view || !sent || vote.Height > q.committed && !digest.Is(vote.Digest) {
		return wire.Refuse(wire.LedgerMismatch, "Q-24", "a vote for height %d, which was not proposed so", vote.Height)
	}
	if vote.Height > m.vote {
		m.vote = vote.Height
	}
	for height := range m.sent {
		if height < vote.Height {
			delete(m.sent, height)
		}
	}
	m.due = time.Time{}
	if vote.Height < q.height {
		m.due = time.Now()
	}
	heights := []uint64{}
	for _, other := range q.members {
		if other.vote > 0 {
			heights = append(heights, other.vote)
		}
	}
	if height := protocol.CommittedHeight(len(q.members), heights); height > q.committed {
		q.reach(height)
	}
	return nil
}

// reach delivers what a majority has stored.
func (q *quorum) reach(height uint64) {
	q.committed = height
	var last block
	for len(q.blocks) > 0 && q.blocks[0].height <= height {
		last = q.blocks[0]
		q.blocks = q.blocks[1:]
	}
	q.known = last.end
	q.deliver(last.end)
	for _, m := range q.members {
		if m.port != nil && m.report != nil && len(m.sent) > 0 {
			q.commit(m)
		}
	}
	if last.finish == nil {
		q.round()
		return
	}
	for _, m := range q.members {
		if m.port != nil && m.vote >= height {
			m.port.send(&wire.Dismiss{Reason: wire.DismissSessionEnded})
		}
	}
	q.dismiss(wire.DismissResigned)
	q.end(*last.finish)
}

// behind reports whether too many blocks are waiting for votes.
func (q *quorum) behind() bool {
	return len(q.blocks) >= maxUncommitted
}

// close ends the stream after the tokens already proposed.
func (q *quorum) close() {
	if q.finish == nil {
		q.finish = wire.Some[uint64](wire.FinishClosed)
		if q.verifier != nil {
			q.verifier.send(&wire.Release{})
			q.verifier, q.assigned = nil, nil
		}
		q.propose(q.finish)
	}
}

// lost handles the end of a voter's channel.
func (q *quorum) lost(m *member, b *neighbour, why *wire.Refusal) {
	m.port, m.report, m.due = nil, nil, time.Time{}
	switch {
	case q.over:
	case why != nil && why.Code == wire.ViewStale:
		q.resign(wire.Refuse(wire.ViewStale, "Q-43", "a higher view was promised"))
	case b.link == nil:
		q.resign(wire.Refuse(wire.QuorumLost, "Q-43", "this node's own voter has left"))
	case why == nil:
		m.asked = time.Time{}
	case why.Code == wire.SessionUnknown:
		m.gone = true
	}
}

// watch closes silent channels, enlists members again, and resigns if there is no majority (Q-43,
//
func (q *quorum) watch() {
	if q.over {
		return
	}
	enlisted := 0
	for i, m := range q.members {
		if i != q.own && m.port != nil && !m.due.IsZero() && time.Since(m.due) > votePatience {
			m.port.refuse(wire.Refuse(wire.ComputeFailed, "Q-44", "no answer for %s", votePatience))
			m.asked = time.Time{}
		}
		if m.report != nil {
			enlisted++
		}
	}
	if enlisted >= protocol.Majority(len(q.members)) {
		q.majority = time.Now()
	}
	if time.Since(q.majority) > resignationTime {
		q.resign(wire.Refuse(wire.QuorumLost, "Q-43", "%d of %d voters for %s", enlisted, len(q.members), resignationTime))
		return
	}
	q.enlist()
	q.timer = q.node.after(watchTime, q.watch)
}

// dismiss closes the commit channels that are still open.
func (q *quorum) dismiss(reason uint64) {
	for _, m := range q.members {
		if m.port != nil {
			m.port.send(&wire.Dismiss{Reason: reason})
		}
	}
}

// resign stops leading this view.
func (q *quorum) resign(why *wire.Refusal) {
	if q.over {
		return
	}
	reason := uint64(wire.DismissResigned)
	if !q.opened {
		reason = wire.DismissSessionEnded
		if why.Code != wire.ViewStale {
			why.Code = wire.QuorumUnavailable
		}
	}
	q.dismiss(reason)
	q.fail(why)
}
