package protocol

import (
	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

// checkVerify validates a VERIFY against the expected round and the verifier's prefix (V-2, V-4,
// V-5, C-10).
func (r *Rounds) checkVerify(m *wire.Verify, features Features) *wire.Refusal {
	if m.Round != r.Verdicts+1 {
		return wire.Refuse(wire.MessageInvalid, "V-2", "round %d, due is %d", m.Round, r.Verdicts+1)
	}
	if m.Parents != nil && !features.Has(wire.FeatureTrees) {
		return wire.Refuse(wire.MessageInvalid, "C-10", "parents without feature TREES")
	}
	if m.Position != r.Prefix.Position() || !r.Prefix.Has(m.Position, m.Base) {
		return wire.Refuse(wire.PrefixUnknown, "V-4", "a base at %d, the prefix ends at %d", m.Position, r.Prefix.Position())
	}
	if uint64(len(m.Tokens)) > r.MaxNodes {
		return wire.Refuse(wire.ProposalInvalid, "V-5", "%d nodes, at most %d are taken", len(m.Tokens), r.MaxNodes)
	}
	depths := []uint64{0}
	for i := range m.Tokens {
		depth := depths[parentOf(m.Parents, i+1)] + 1
		if m.Position+depth > r.MaxContext {
			return wire.Refuse(wire.ProposalInvalid, "V-5", "node %d is beyond position %d", i+1, r.MaxContext)
		}
		depths = append(depths, depth)
	}
	return checkTree(m.Tokens, m.Parents, r.Contract.VocabularySize, "V-5")
}

// Walk follows the target's choices down the pending draft tree (S-SAMP-12, V-10). It advances the
// prefix and the model context.
func (r *Rounds) Walk(model *sampling.Model, context *sampling.Context) (*wire.Verdict, error) {
	start := r.Prefix.Position()
	defer func() { *context = context.After(r.Prefix.From(start)...) }()
	return r.WalkWith(func(int) (uint32, uint64, error) {
		return model.Next(context.After(r.Prefix.From(start)...), &r.Contract.Sampling, r.Prefix.Position())
	})
}

// Chooser returns the target's token after a node of a draft tree, and its margin.
type Chooser func(node int) (token uint32, margin uint64, err error)

// Sample applies the coupled rule along the target's path through a tree, given a row for the base
// and each node. This is the costly part of a walk, and it touches no state of the session.
func Sample(m *wire.Verify, rule *wire.Sampling, rows []sampling.Row) Chooser {
	choices := make([]struct {
		token  uint32
		margin uint64
		err    error
	}, len(rows))
	for node, position := 0, m.Position; ; position++ {
		c := &choices[node]
		c.token, c.margin, c.err = sampling.Choose(rows[node], rule, position)
		if node = childWith(m, node, c.token); node == 0 || c.err != nil {
			return func(i int) (uint32, uint64, error) { return choices[i].token, choices[i].margin, choices[i].err }
		}
	}
}

// Parents returns the parent of each node of a tree, where 0 is the base.
func Parents(m *wire.Verify) []int {
	parents := make([]int, len(m.Tokens))
	for i := range parents {
		parents[i] = parentOf(m.Parents, i+1)
	}
	return parents
}

// WalkWith is Walk for any model.
func (r *Rounds) WalkWith(choose Chooser) (*wire.Verdict, error) {
	asked := r.Waiting
	verdict := &wire.Verdict{Round: asked.Round, Margin: 1<<32 - 1}
	for {
		token, margin, err := choose(int(verdict.Accepted))
		if err != nil {
			return nil, err
		}
		if margin < verdict.Margin {
			verdict.Margin = margin
		}
		r.Prefix.Append(token)
		verdict.Finish = Ending(r.Contract, r.Prefix.Position(), token, r.MaxContext)
		child := childWith(asked, int(verdict.Accepted), token)
		if child == 0 {
			verdict.Token = wire.Some(uint64(token))
		} else {
			verdict.Accepted = uint64(child)
		}
		if child == 0 || verdict.Finish != nil {
			digest := r.Prefix.Digest()
			verdict.Digest = digest.Short()
			r.said(verdict)
			return verdict, nil
		}
	}
}

func childWith(m *wire.Verify, parent int, token uint32) int {
	for i, found := range m.Tokens {
		if found == token && parentOf(m.Parents, i+1) == parent {
			return i + 1
		}
	}
	return 0
}

// CheckVerdict validates a VERDICT (V-2, V-6). It returns the accepted nodes, root first, and all
// tokens that the verdict adds.
func (r *Rounds) CheckVerdict(m *wire.Verdict) ([]uint64, wire.Tokens, *wire.Refusal) {
	v := r.Waiting
	refuse := func(clause, format string, values ...any) ([]uint64, wire.Tokens, *wire.Refusal) {
		return nil, nil, wire.Refuse(wire.VerdictInvalid, clause, format, values...)
	}
	if m.Round != v.Round {
		return refuse("V-2", "a verdict for round %d, asked was %d", m.Round, v.Round)
	}
	if m.Accepted > uint64(len(v.Tokens)) {
		return refuse("V-6", "node %d of %d", m.Accepted, len(v.Tokens))
	}
	path, tokens := []uint64{}, wire.Tokens{}
	for node := int(m.Accepted); node > 0; node = parentOf(v.Parents, node) {
		path = append([]uint64{uint64(node)}, path...)
		tokens = append(wire.Tokens{v.Tokens[node-1]}, tokens...)
	}
	if m.Token != nil {
		if *m.Token >= r.Contract.VocabularySize {
			return refuse("V-6", "token %d in a vocabulary of %d", *m.Token, r.Contract.VocabularySize)
		}
		tokens = append(tokens, uint32(*m.Token))
	}
	if len(tokens) == 0 || m.Token == nil && m.Finish == nil {
		return refuse("V-6", "a verdict without a token of the target's own, though the stream goes on")
	}
	position, digest := r.Prefix.Position(), r.Prefix.Digest()
	for i, token := range tokens {
		position, digest = position+1, digest.Then(token)
		finish := Ending(r.Contract, position, token, r.MaxContext)
		last := i == len(tokens)-1
		if !last && finish != nil {
			return refuse("V-6", "%d tokens behind the end of the stream", len(tokens)-1-i)
		}
		if last && (finish == nil) != (m.Finish == nil) || last && finish != nil && *finish != *m.Finish {
			return refuse("V-6", "another finish than the last token gives")
		}
	}
	if !digest.Is(m.Digest) {
		return refuse("V-6", "the digest is not that of the prefix at %d", position)
	}
	return path, tokens, nil
}
