package protocol

import (
	"crypto/sha256"
	"fmt"
	"testing"

	"example.org/dsdp/wire"
)

// The example of section 10.
func TestPrefixNames(t *testing.T) {
	prefix := NewPrefix(sha256.Sum256([]byte("contract")), 1, 2, 3)
	if got := fmt.Sprintf("%x", prefix.Digest()); got != "35a508c2f3587a602d0b881048197cd4c529af4dac186cb86791c07f89b5c19d" {
		t.Error(got)
	}
}

// The example after D-18: a b c d as a chain, then b2 as a child of a.
func TestAdvance(t *testing.T) {
	const a, b, c, d, b2, x, y = 10, 11, 12, 13, 14, 15, 16
	for _, said := range []struct {
		path wire.Tokens
		ref  uint64
		rest int
	}{{wire.Tokens{a, b, x}, 2, 1}, {wire.Tokens{y}, 0, 1}, {wire.Tokens{a, b2, y}, 5, 1}} {
		drafts := NewDrafts(&wire.Contract{Prompt: wire.Tokens{1, 2, 3}, VocabularySize: 100}, nil)
		root := drafts.Verified.Digest()
		drafts.Propose(&wire.Propose{Position: 3, Base: root.Short(), Tokens: wire.Tokens{a, b, c, d}})
		below := root.Then(a)
		drafts.Propose(&wire.Propose{Position: 4, Base: below.Short(), Tokens: wire.Tokens{b2}})
		ref, rest := drafts.Reference(said.path)
		if ref != said.ref || len(rest) != said.rest {
			t.Errorf("%v: node %d and %v", said.path, ref, rest)
		}
		m := &wire.Advance{Position: 3 + uint64(len(said.path)), Ref: ref, Tokens: rest}
		if refusal := drafts.Advance(m); refusal != nil || drafts.Outstanding() != 0 {
			t.Errorf("%v: %v, %d nodes are left", said.path, refusal, drafts.Outstanding())
		}
	}
}
