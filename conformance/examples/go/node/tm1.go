package node

import (
	"context"
	"errors"

	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

// useTM1 completes a Config without a Vocabulary, whose Target and Draft name TM-1 models. It only
// supplies models and settings, so no role can tell them from a caller's.
func (n *Node) useTM1() (err error) {
	if n.TargetModel != nil || n.DraftModel != nil {
		return errors.New("a model needs Config.Vocabulary; see ReadVocabulary")
	}
	if n.target, err = loadTM1(or(n.Target, "tm-1:v=4096,s=7")); err != nil {
		return err
	}
	if n.draft, err = loadTM1(or(n.Draft, "tm-1:v=4096,s=7,a=52429,d=1")); err != nil {
		return err
	}
	n.Target, n.Draft, n.Follow = n.target.name, n.draft.name, true
	if n.OnError == nil {
		n.OnError = func(error) {}
	}
	n.onLink = n.openConfiguredSession
	n.Session, err = n.Session.normalized()
	return err
}

func loadTM1(name string) (*model, error) {
	m, err := sampling.ParseModel(name)
	if err != nil {
		return nil, err
	}
	return newModel(testModel{m}, m.Name(), Vocabulary{m.Vocabulary, m.VocabularyDigest()}, m.ProfileText()), nil
}

// openConfiguredSession requests Config.Session from a new leader.
func (n *Node) openConfiguredSession(b *neighbour) {
	if !n.has(wire.RoleClient) || !plays(b.hello, wire.RoleLeader) {
		return
	}
	r := n.Session
	r.MaxTokens = or(r.MaxTokens, 32)
	r.MaxDrafters = or(r.MaxDrafters, wire.Some[uint64](4))
	if r.Prompt == nil {
		r.Prompt = wire.Tokens{4, 5, 6}
	}
	if r.StopTokens == nil {
		r.StopTokens = wire.Tokens{0}
	}
	if plays(b.hello, wire.RoleVoter) {
		r.CommitProfile = or(r.CommitProfile, wire.Some(wire.ProfileQuorum))
	}
	n.client.open(b, &r)
}

// testModel is TM-1 as a Model. Its state is the context after each prefix length.
type testModel struct{ *sampling.Model }

func (m testModel) Logits(_ context.Context, q *Query) ([]sampling.Row, error) {
	contexts, known := q.State.([]sampling.Context)
	if !known {
		contexts = []sampling.Context{sampling.EmptyContext}
	}
	contexts = contexts[:q.Cached+1]
	for i := q.Cached; i < len(q.Tokens); i++ {
		contexts = append(contexts, contexts[i].After(q.Tokens[i]))
	}
	q.State = contexts
	tree := []sampling.Context{contexts[len(q.Tokens)]}
	rows := []sampling.Row{m.Row(tree[0])}
	for i, token := range q.Drafts {
		tree = append(tree, tree[q.Parents[i]].After(token))
		rows = append(rows, m.Row(tree[i+1]))
	}
	return rows, nil
}
