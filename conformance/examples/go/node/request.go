package node

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"time"

	"example.org/dsdp/wire"
)

const (
	leaderTimeout      = 30 * time.Second
	leaderPollInterval = 20 * time.Millisecond
)

// ErrStopped means that the node was stopped.
var ErrStopped = errors.New("the node is stopped")

// Generate runs a session, and passes its tokens to onTokens (which may be nil) in the caller's
// goroutine. Cancelling ctx closes the session. It fails if no leader is reachable for 30 s. After
// an error, the Outcome has the tokens so far, and errors.As finds the *wire.Refusal if there is one.
func (n *Node) Generate(ctx context.Context, request Request, onTokens func(wire.Tokens)) (Outcome, error) {
	request.Prompt = append(wire.Tokens{}, request.Prompt...)
	request, err := request.normalized()
	if err != nil {
		return Outcome{}, err
	}
	if err := n.checkRequest(&request); err != nil {
		return Outcome{}, err
	}
	s, err := n.openSession(ctx, &request)
	if err != nil {
		return Outcome{}, err
	}
	defer n.do(s.cancel)
	var outcome Outcome
	for outcome.Finish == nil {
		select {
		case <-s.changed:
		case <-ctx.Done():
			return outcome, ctx.Err()
		case <-n.stopped:
		}
		delivered := len(outcome.Tokens)
		var refusal *wire.Refusal
		var revoked error
		if !n.call(func() { outcome, refusal, revoked = s.outcome, s.refusal, n.problems[aboutRevocation] }) {
			return outcome, ErrStopped
		}
		if onTokens != nil && delivered < len(outcome.Tokens) {
			onTokens(append(wire.Tokens{}, outcome.Tokens[delivered:]...))
		}
		if outcome.Error != nil && revoked != nil {
			return outcome, revoked
		}
		if outcome.Error != nil && refusal != nil {
			return outcome, fmt.Errorf("the session failed: %w", refusal)
		}
		if outcome.Error != nil {
			return outcome, fmt.Errorf("the session failed: %s", *outcome.Error)
		}
	}
	return outcome, nil
}

func (n *Node) checkRequest(r *Request) error {
	if !n.has(wire.RoleClient) {
		return errors.New("generating needs the client role")
	}
	for _, tokens := range []wire.Tokens{r.Prompt, r.StopTokens} {
		if token, found := wire.Outside(tokens, n.target.vocabulary.Size); found {
			return fmt.Errorf("token %d is outside the vocabulary", token)
		}
	}
	return validate(n.client.opening(r))
}

// validate returns the error with which a peer would refuse a message's fields.
func validate(message wire.Message) error {
	if _, refusal := wire.Decode(wire.Encode(0, message)); refusal != nil {
		return refusal
	}
	return nil
}

var engineTarget = regexp.MustCompile(`^(sidecar-[0-9a-f]{8}|vllm-[0-9a-f]{12})$`)

// isEngine reports whether a leader belongs to an inference engine, and serves only its sessions.
func isEngine(hello *wire.Hello) bool {
	for _, offer := range hello.Models {
		if offer.Role == uint64(wire.RoleVerifier) && offer.Profile == nil && engineTarget.MatchString(offer.Name) {
			return true
		}
	}
	return false
}

// openSession waits for a leader, and prefers one that is also a verifier.
func (n *Node) openSession(ctx context.Context, request *Request) (s *streaming, err error) {
	open := func() {
		if err = n.refusal(); errors.Is(err, ErrRevoked) {
			return
		}
		var best *neighbour
		for _, leader := range n.neighbours(wire.RoleLeader) {
			if !isEngine(leader.hello) && (best == nil || plays(leader.hello, wire.RoleVerifier)) {
				best = leader
			}
		}
		if best != nil {
			s = n.client.open(best, request)
		}
	}
	for start := time.Now(); time.Since(start) < leaderTimeout && !errors.Is(err, ErrRevoked); time.Sleep(leaderPollInterval) {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		if !n.call(open) {
			return nil, ErrStopped
		}
		if s != nil {
			return s, nil
		}
	}
	if err == nil {
		err = fmt.Errorf("no leader is reachable: %v", n.Status().Problems)
	}
	return nil, err
}

// call runs a function on the event loop and waits for it. It returns false if the node is stopped.
func (n *Node) call(event func()) bool {
	done := make(chan struct{})
	select {
	case n.events <- func() { event(); close(done) }:
		<-done
		return true
	case <-n.stopped:
		return false
	}
}

// cancel forgets a session, and asks the leader to end it if it is still running.
func (s *streaming) cancel() {
	if !s.over && s.port != nil {
		s.port.send(&wire.Close{})
	}
	s.group = nil // Nothing is left to resume.
	s.done()
	c := s.client
	for i, other := range c.sessions {
		if other == s {
			c.sessions = append(c.sessions[:i], c.sessions[i+1:]...)
			return
		}
	}
}
