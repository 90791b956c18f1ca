package node

import (
	"bytes"
	"strconv"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// A drafter's flow-control allowance, and limits for useless drafters (D-6, D-17, D-19).
const (
	draftCredit  = 48
	draftWindow  = 8
	maxBarren    = 64 // PROPOSE messages without a new node between two ADVANCE
	maxUnhelpful = 64 // rounds without an accepted node
	maxDrafters  = 8
)

// drafters is the leader's state for one session's draft channels.
type drafters struct {
	max   uint64 // number of drafters that the client allows (ROLE-1)
	seats []*seat
	known []wire.DrafterEntry // numbered from 1; a number is stable for the session
	shown int                 // number of entries already sent to the client
	left  map[*link]bool      // links whose drafter left or was detached (D-13)
}

// seat is one attached drafter.
type seat struct {
	port    *port
	number  int
	drafts  *protocol.Drafts
	ready   bool
	barren  int
	useless int
}

// attach adds drafters up to the limit (L-12).
func (s *session) attach() {
	if s.over || s.finish != nil {
		return
	}
	for _, b := range s.node.neighbours(wire.RoleDrafter) {
		if uint64(len(s.seats)) >= s.max || len(s.seats) >= maxDrafters || len(s.known) == 255 {
			return
		}
		if !s.left[b.link] && !s.seated(b) && drafts(b, s.contract) {
			s.seat(b)
		}
	}
}

func (s *session) seated(b *neighbour) bool {
	for _, d := range s.seats {
		if bytes.Equal(d.port.peer.hello.NodeID, b.hello.NodeID) {
			return true
		}
	}
	return false
}

func drafts(b *neighbour, c *wire.Contract) bool {
	for i := range b.hello.Models {
		if offer := &b.hello.Models[i]; offer.Role == uint64(wire.RoleDrafter) && sameVocabulary(offer, c) {
			return true
		}
	}
	return false
}

func (s *session) seat(b *neighbour) {
	committed := s.verified.From(uint64(len(s.contract.Prompt)))
	d := &seat{drafts: protocol.NewDrafts(s.contract, committed)}
	m := &wire.Attach{Session: s.id, Contract: *s.contract, Committed: committed, Credit: draftCredit, Window: draftWindow, Width: 1}
	if b.features.Has(wire.FeatureTrees) {
		m.Width = 4
	}
	d.port = b.open(m, func(message wire.Message) *wire.Refusal { return s.hearDrafter(d, message) }, func(*wire.Refusal) { s.unseat(d) })
	if d.port == nil {
		s.left[b.link] = !b.full() // a channel may become free (CH-5), but ATTACH never shrinks (L-11)
		return
	}
	s.seats = append(s.seats, d)
}

// unseat removes a drafter but keeps its proposals (D-13).
func (s *session) unseat(gone *seat) {
	for i, d := range s.seats {
		if d == gone {
			s.seats = append(append([]*seat(nil), s.seats[:i]...), s.seats[i+1:]...)
			s.left[d.port.link] = true
			s.attach()
			return
		}
	}
}

func (s *session) hearDrafter(d *seat, message wire.Message) *wire.Refusal {
	switch m := message.(type) {
	case *wire.Attached:
		s.known = append(s.known, wire.DrafterEntry{Number: uint64(len(s.known) + 1), NodeID: d.port.peer.hello.NodeID, Model: m.Model})
		d.number, d.ready = len(s.known), true
	case *wire.Detach:
		s.unseat(d)
	case *wire.Propose:
		return s.propose(d, m)
	}
	return nil
}

// propose adds drafts to the trie (section 13).
func (s *session) propose(d *seat, m *wire.Propose) *wire.Refusal {
	if refusal := protocol.CheckPropose(m, s.contract.VocabularySize, d.port.peer.features); refusal != nil {
		return refusal
	}
	d.drafts.Propose(m)
	if d.drafts.Outstanding() > draftCredit {
		return wire.Refuse(wire.CreditExceeded, "D-6", "%d nodes are outstanding, %d may be", d.drafts.Outstanding(), draftCredit)
	}
	grown := s.trie.Graft(protocol.ProposalOf(strconv.Itoa(d.number), m))
	if !grown {
		if d.barren++; d.barren > maxBarren {
			return wire.Refuse(wire.Flooded, "D-19", "%d proposals without a new node", d.barren)
		}
		return nil
	}
	s.round()
	return nil
}

// hopeful reports whether a drafter is likely to propose soon for the next round.
func (s *session) hopeful() bool {
	for _, d := range s.seats {
		if d.ready && d.useless < 2 && d.drafts.Outstanding() == 0 {
			return true
		}
	}
	return false
}

// advance sends the newly verified tokens to the drafters (D-7, D-18), and detaches those whose
// drafts are never accepted (D-19).
func (s *session) advance(tokens wire.Tokens, sources []string) {
	for _, d := range append([]*seat(nil), s.seats...) {
		ref, rest := d.drafts.Reference(tokens)
		m := &wire.Advance{Position: s.verified.Position(), Ref: ref, Tokens: rest}
		d.drafts.Advance(m)
		d.barren = 0
		d.useless++
		for _, source := range sources {
			if source == strconv.Itoa(d.number) {
				d.useless = 0
			}
		}
		if d.useless > maxUnhelpful {
			d.port.send(&wire.Detach{Reason: wire.DetachUnhelpful})
			s.unseat(d)
			continue
		}
		d.port.send(m)
	}
}

func (s *session) numberOf(source string) byte {
	number, _ := strconv.Atoi(source)
	return byte(number)
}

// introduce returns the drafter entries that a block is the first to refer to (S-18).
func (s *session) introduce(origins []byte) []wire.DrafterEntry {
	before := s.shown
	for _, number := range origins {
		if int(number) > s.shown {
			s.shown = int(number)
		}
	}
	if s.shown == before {
		return nil
	}
	return s.known[before:s.shown]
}
