package protocol

import "example.org/dsdp/wire"

// parentOf returns the parent of node i, counted from 1: a node before it, or 0
// for the base. Without parents the tree is a chain.
func parentOf(parents []byte, i int) int {
	if parents == nil {
		return i - 1
	}
	return int(parents[i-1])
}

// checkTree validates the tokens of a tree (D-3, D-4, V-5).
func checkTree(tokens wire.Tokens, parents []byte, vocabulary uint64, clause string) *wire.Refusal {
	if token, found := wire.Outside(tokens, vocabulary); found {
		return wire.Refuse(wire.ProposalInvalid, clause, "token %d in a vocabulary of %d", token, vocabulary)
	}
	type edge struct {
		parent int
		token  uint32
	}
	seen := map[edge]bool{}
	for i, token := range tokens {
		e := edge{parentOf(parents, i+1), token}
		if seen[e] {
			return wire.Refuse(wire.ProposalInvalid, clause, "token %d twice below node %d", e.token, e.parent)
		}
		seen[e] = true
	}
	return nil
}

// CheckPropose validates a PROPOSE independently of its base (C-10, D-3, D-4).
func CheckPropose(m *wire.Propose, vocabulary uint64, features Features) *wire.Refusal {
	if m.Parents != nil && !features.Has(wire.FeatureTrees) {
		return wire.Refuse(wire.MessageInvalid, "C-10", "parents without feature TREES")
	}
	if m.Scores != nil && !features.Has(wire.FeatureScores) {
		return wire.Refuse(wire.MessageInvalid, "C-10", "scores without feature SCORES")
	}
	return checkTree(m.Tokens, m.Parents, vocabulary, "D-3")
}
