package node

import (
	"context"
	"crypto/sha256"
	"fmt"

	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

// Model is a language model that the caller supplies.
type Model interface {
	// Logits returns 1+len(q.Drafts) rows at temperature 1: the row after q.Tokens, and then the
	// row after each draft token. A drafter may return only its likeliest tokens, or an empty row
	// for no draft. A target must return every token that could be sampled.
	//
	// Calls run outside the event loop: one at a time for a session, and concurrently for different
	// sessions. ctx is cancelled when the session ends. An error or a panic affects only that session.
	Logits(ctx context.Context, q *Query) ([]sampling.Row, error)
}

// ModelFunc lets a function be a Model.
type ModelFunc func(ctx context.Context, q *Query) ([]sampling.Row, error)

// Logits calls f.
func (f ModelFunc) Logits(ctx context.Context, q *Query) ([]sampling.Row, error) {
	return f(ctx, q)
}

// Query is the input of one forward pass. It is valid until Logits returns, and read-only except
// for State.
type Query struct {
	Tokens  wire.Tokens // the whole prefix
	Cached  int         // how many leading Tokens are the same as in the session's previous call
	Drafts  wire.Tokens // the draft tree to verify; empty for a drafter
	Parents []int       // for each draft token, the row that it follows; row 0 is the prefix
	State   any         // the model's own; preserved between the calls of a session
}

// Path returns a copy of all tokens that precede a row, for models without tree attention.
func (q *Query) Path(row int) wire.Tokens {
	if row == 0 {
		return append(wire.Tokens{}, q.Tokens...)
	}
	return append(q.Path(q.Parents[row-1]), q.Drafts[row-1])
}

// model is a Model with what the node announces about it.
type model struct {
	Model
	name        string
	vocabulary  Vocabulary
	profile     []byte
	profileText string
}

func (m *model) Name() string { return m.name }

func newModel(m Model, name string, vocabulary Vocabulary, profileText string) *model {
	profile := noProfile
	if profileText != "" {
		digest := sha256.Sum256([]byte(profileText))
		profile = digest[:]
	}
	return &model{m, name, vocabulary, profile, profileText}
}

func (n *Node) loadModels() error {
	if n.Vocabulary.Size == 0 {
		return n.useTM1()
	}
	n.target = newModel(n.TargetModel, n.Target, n.Vocabulary, n.ProfileText)
	n.draft = newModel(n.DraftModel, n.Draft, n.Vocabulary, "")
	for role, m := range map[wire.Role]*model{wire.RoleVerifier: n.target, wire.RoleDrafter: n.draft} {
		if n.has(role) && (m.Model == nil || m.name == "") {
			return fmt.Errorf("the %s role needs a model and its name in Config", role)
		}
	}
	return nil
}

// forward calls the model, validates its result, and drops the padding of its output head.
func (m *model) forward(ctx context.Context, q *Query) (rows []sampling.Row, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v", cause)
		}
	}()
	result, err := m.Logits(ctx, q)
	if err != nil {
		return nil, err
	}
	if len(result) != 1+len(q.Drafts) {
		return nil, fmt.Errorf("it returned %d rows instead of %d", len(result), 1+len(q.Drafts))
	}
	for _, row := range result {
		valid := make(sampling.Row, 0, len(row))
		for _, logit := range row {
			if uint64(logit.Token) < m.vocabulary.Size {
				valid = append(valid, logit)
			}
		}
		rows = append(rows, valid)
	}
	return rows, nil
}

// modelFailed closes one channel (D-8, V-8). The details stay on this machine.
func (n *Node) modelFailed(p *port, clause string, err error) {
	p.refuse(wire.Refuse(wire.ComputeFailed, clause, "the model failed"))
	n.report(fmt.Errorf("the model failed: %w", err))
}
