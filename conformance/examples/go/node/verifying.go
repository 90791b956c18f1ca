package node

import (
	"bytes"
	"time"

	"example.org/dsdp/protocol"
	"example.org/dsdp/wire"
)

// Timeouts for a leader's verify channel (L-4, L-8).
const (
	verifierPatience = 10 * time.Second
	answerTime       = 60 * time.Second
	positionTime     = 250 * time.Millisecond
	retryTime        = 500 * time.Millisecond
	draftPause       = 4 * time.Millisecond
)

// maxTree is the maximum number of draft nodes that a leader sends in one VERIFY.
const maxTree = 32

// verifying is the leader's state for one session's verify channel.
type verifying struct {
	verifier *port
	assigned *wire.Assigned
	judged   *protocol.Rounds
	limit    *timer         // deadline for the verifier's next reply
	patience *timer         // deadline for finding a verifier
	pause    *timer         // short wait for drafts before a round
	failed   map[*link]bool // verifiers that failed this session, or refused it (L-9)
	why      *wire.Refusal  // the most recent failure
}

// candidate is a verifier that offers a matching model.
type candidate struct {
	*neighbour
	offer *wire.ModelOffer
	worth int
}

// candidates returns the verifiers that match the session (L-1, L-5).
func (s *session) candidates() []candidate {
	var found []candidate
	for _, b := range s.node.neighbours(wire.RoleVerifier) {
		for i := range b.hello.Models {
			offer := &b.hello.Models[i]
			if offer.Role != uint64(wire.RoleVerifier) || !sameVocabulary(offer, s.contract) {
				continue
			}
			if s.contract.Model != "" && s.contract.Model != offer.Name {
				continue
			}
			if s.model != "" && (s.model != offer.Name || !bytes.Equal(s.profile, noProfile) && !bytes.Equal(s.profile, offer.Profile)) {
				continue
			}
			worth := -s.node.leader.load(b.link)
			if s.contract.Profile == nil || bytes.Equal(s.contract.Profile, offer.Profile) {
				worth += 1 << 20
			}
			if offer.MaxContext > s.verified.Position() {
				worth += 1 << 21
			}
			if b.leaves() {
				worth -= 1 << 22
			}
			found = append(found, candidate{b, offer, worth})
		}
	}
	return found
}

func sameVocabulary(offer *wire.ModelOffer, c *wire.Contract) bool {
	return offer.VocabularySize == c.VocabularySize && bytes.Equal(offer.VocabularyDigest, c.VocabularyDigest)
}

// load counts the sessions at a verifier.
func (l *leader) load(at *link) int {
	count := 0
	for _, s := range l.sessions {
		if s.verifier != nil && s.verifier.link == at {
			count++
		}
	}
	return count
}

// best returns the verifier to try next, or nil if all have failed.
func (s *session) best() *candidate {
	var best *candidate
	for _, c := range s.candidates() {
		c := c
		if !s.failed[c.link] && (best == nil || c.worth > best.worth) {
			best = &c
		}
	}
	return best
}

// checkVerifiers refuses a session that no available verifier can serve (L-3, S-3).
func (s *session) checkVerifiers() *wire.Refusal {
	if len(s.candidates()) > 0 {
		return nil
	}
	names, vocabulary := []string{}, false
	for _, b := range s.node.neighbours(wire.RoleVerifier) {
		for i := range b.hello.Models {
			if offer := &b.hello.Models[i]; offer.Role == uint64(wire.RoleVerifier) {
				names = append(names, offer.Name)
				vocabulary = vocabulary || sameVocabulary(offer, s.contract)
			}
		}
	}
	if len(names) > 0 && !vocabulary {
		return wire.Refuse(wire.VocabularyMismatch, "S-3", "no verifier has this vocabulary of %d entries; there are %q",
			s.contract.VocabularySize, names)
	}
	return wire.Refuse(wire.ModelUnavailable, "L-3", "no verifier has the model %q; there are %q", s.contract.Model, names)
}

// assign assigns the session to a verifier, if it has none (L-1, L-4).
func (s *session) assign() {
	if s.over || s.verifier != nil || s.finish != nil {
		return
	}
	best := s.best()
	if best == nil {
		s.withoutVerifier()
		return
	}
	m := &wire.Assign{Session: s.id, Contract: *s.contract, Committed: s.verified.From(uint64(len(s.contract.Prompt))),
		AgeMs: wire.Some(uint64(time.Since(s.begun).Milliseconds()))}
	if s.domain != nil && !bytes.Equal(s.domain, make([]byte, 32)) {
		m.Domain = s.domain
	}
	if s.model != "" {
		m.Model = &s.model
	}
	s.judged = &protocol.Rounds{Contract: s.contract, Prefix: s.verified}
	s.verifier = best.open(m, s.hearVerifier, func(why *wire.Refusal) { s.verifierLost(best.link, why) })
	if s.verifier == nil {
		why := wire.Refuse(wire.ContextTooLong, "L-11", "ASSIGN is longer than the verifier takes")
		if best.full() {
			why = busy("CH-5")
		}
		s.verifierLost(best.link, why)
		return
	}
	s.expect()
}

// expect restarts the timeout for the verifier's next reply (L-8).
func (s *session) expect() {
	wait, asked := answerTime, s.verifier
	if !asked.peer.features.Has(wire.FeatureProgress) {
		wait += time.Duration(s.verified.Position()) * positionTime
	}
	s.limit.stop()
	s.limit = s.node.after(wait, func() {
		asked.refuse(wire.Refuse(wire.ComputeFailed, "L-8", "no answer for %s", wait))
	})
}

// verifierLost looks for another verifier (L-4, L-9).
func (s *session) verifierLost(at *link, why *wire.Refusal) {
	s.verifier, s.assigned = nil, nil
	s.limit.stop()
	s.failed[at] = true
	s.why = why
	s.trie.Land()
	s.assign()
}

// withoutVerifier refuses a session that is not open yet. An open session waits and retries.
func (s *session) withoutVerifier() {
	if !s.opened {
		why := s.why
		if why == nil {
			why = wire.Refuse(wire.VerifierLost, "L-4", "the verifier was lost before it took the session")
		}
		if s.quorum != nil {
			s.quorum.dismiss(wire.DismissSessionEnded)
		}
		s.fail(why)
		return
	}
	if s.patience == nil {
		s.patience = s.node.after(verifierPatience, func() {
			refusal := wire.Refuse(wire.VerifierLost, "L-4", "no verifier for %s", verifierPatience)
			if s.quorum != nil {
				s.quorum.resign(refusal)
				return
			}
			s.fail(refusal)
		})
	}
	s.node.after(retryTime, func() {
		if s.verifier == nil && !s.over && len(s.candidates()) > 0 {
			s.failed = map[*link]bool{}
			s.assign()
		}
	})
}

func (s *session) hearVerifier(message wire.Message) *wire.Refusal {
	switch m := message.(type) {
	case *wire.Progress:
		s.expect()
		if s.client != nil && s.client.peer.features.Has(wire.FeatureProgress) {
			s.client.send(&wire.Wait{Place: m.Place, Computed: m.Computed}) // S-21
		}
	case *wire.Assigned:
		if refusal := s.judged.Assigned(m); refusal != nil {
			return refusal
		}
		if s.model != "" && (s.model != m.Model || !bytes.Equal(s.profile, noProfile) && !bytes.Equal(s.profile, m.Profile)) {
			return wire.Refuse(wire.ProfileMismatch, "L-5", "%q answers, the session has %q", m.Model, s.model)
		}
		s.limit.stop()
		s.assigned = m
		if s.model == "" {
			s.name(m.Model, m.Profile, m.ProfileText)
		}
		s.ready()
	case *wire.Verdict:
		return s.verdict(m)
	}
	return nil
}

// round requests the next verdict, unless one is pending or the voters are lagging (L-10, Q-36). It
// waits briefly if a drafter is likely to propose soon (L-6).
func (s *session) round() {
	if s.over || s.assigned == nil || s.judged.Waiting != nil || s.finish != nil || s.quorum != nil && s.quorum.behind() {
		return
	}
	if s.trie.Live() == 0 && s.hopeful() {
		if s.pause == nil {
			s.pause = s.node.after(draftPause, func() { s.ask() })
		}
		return
	}
	s.ask()
}

func (s *session) ask() {
	s.pause.stop()
	s.pause = nil
	if s.over || s.assigned == nil || s.judged.Waiting != nil {
		return
	}
	position, digest := s.verified.Position(), s.verified.Digest()
	end := uint64(len(s.contract.Prompt)) + s.contract.MaxTokens
	if end > s.assigned.MaxContext {
		end = s.assigned.MaxContext
	}
	budget := s.assigned.MaxNodes
	if budget > maxTree {
		budget = maxTree
	}
	tokens, parents := s.trie.Choose(int(budget), int(end-position), !s.verifier.peer.features.Has(wire.FeatureTrees))
	m := &wire.Verify{Round: s.judged.Verdicts + 1, Position: position, Base: digest.Short(), Tokens: tokens, Parents: parents}
	s.asked += uint64(len(tokens))
	s.judged.Waiting = m
	s.expect()
	s.verifier.send(m)
}

// verdict applies the result of a round (V-6, TRIE-8, D-18).
func (s *session) verdict(m *wire.Verdict) *wire.Refusal {
	tokens, accepted, refusal := s.judged.Verdict(m)
	if refusal != nil {
		return refusal
	}
	s.limit.stop()
	s.patience.stop()
	s.patience = nil
	s.rounds++
	if prompt := uint64(len(s.contract.Prompt)); m.Cached != nil && s.rounds == 1 {
		if s.cached = m.Cached; *m.Cached > prompt {
			s.cached = &prompt
		}
	}
	s.finish = m.Finish
	sources := s.trie.Advance(tokens, accepted)
	s.advance(tokens, sources)
	s.say(tokens, sources)
	s.move()
	s.round()
	return nil
}

// move migrates the session to another verifier if the current one is draining (L-17).
func (s *session) move() {
	if s.over || s.finish != nil || s.verifier == nil || !s.verifier.peer.leaves() {
		return
	}
	if best := s.best(); best != nil && !best.leaves() {
		s.verifier.send(&wire.Release{})
		s.verifier, s.assigned = nil, nil
		s.assign()
	}
}
