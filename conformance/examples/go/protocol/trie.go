package protocol

import (
	"sort"

	"example.org/dsdp/wire"
)

// Causes of waste (20.10).
const (
	Stale = iota
	Wrong
	Late
	Duplicate
	TooDeep
	Evicted
	Orphan
	Unverified
	causes
)

// Waste counts discarded draft tokens by cause.
type Waste [causes]uint64

// TokenCounts holds one drafter's token counters: Drafted = Accepted + the sum of Waste + Live + Parked
// (TRIE-9).
type TokenCounts struct {
	Drafted  uint64
	Accepted uint64
	Waste    Waste
	Live     uint64
	Parked   uint64
}

// Proposal is a PROPOSE with the name of its drafter.
type Proposal struct {
	Source   string
	Position uint64
	Base     []byte
	Tokens   wire.Tokens
	Parents  []byte
	Scores   []byte
}

// ProposalOf tags a PROPOSE with the name of its drafter.
func ProposalOf(source string, m *wire.Propose) *Proposal {
	return &Proposal{Source: source, Position: m.Position, Base: m.Base, Tokens: m.Tokens, Parents: m.Parents, Scores: m.Scores}
}

// Trie is the draft trie of one session (section 13).
type Trie struct {
	// MaxNodes, MaxAhead and MaxParked limit the number of nodes, their depth, and the number of
	// parked proposals (those whose base has not arrived yet).
	MaxNodes, MaxAhead, MaxParked int
	Counts                        map[string]*TokenCounts

	first    uint64   // position of the first digest in history
	history  []Digest // digests of the verified prefixes, ending with the root's
	root     *leaf
	live     int
	born     int
	parked   []*Proposal
	recently Waste
}

type leaf struct {
	digest   Digest
	position uint64
	token    uint32
	cost     int
	born     int
	source   string
	flying   bool
	parent   *leaf
	children []*leaf
}

// NewTrie creates an empty trie whose root is the verified prefix (TRIE-1).
func NewTrie(position uint64, root Digest) *Trie {
	return &Trie{Counts: map[string]*TokenCounts{}, first: position, history: []Digest{root}, root: &leaf{digest: root, position: position}}
}

// Live is the number of nodes.
func (t *Trie) Live() int {
	return t.live
}

// Parked is the number of tokens that wait for their base.
func (t *Trie) Parked() int {
	tokens := 0
	for _, p := range t.parked {
		tokens += len(p.Tokens)
	}
	return tokens
}

// Recent returns the waste since the previous call.
func (t *Trie) Recent() Waste {
	recent := t.recently
	t.recently = Waste{}
	return recent
}

func (t *Trie) counts(source string) *TokenCounts {
	if t.Counts[source] == nil {
		t.Counts[source] = &TokenCounts{}
	}
	return t.Counts[source]
}

func (t *Trie) waste(source string, cause int, tokens int) {
	t.counts(source).Waste[cause] += uint64(tokens)
	t.recently[cause] += uint64(tokens)
}

// Graft inserts a proposal (TRIE-2 to TRIE-6), and reports whether it added a node.
func (t *Trie) Graft(p *Proposal) bool {
	t.counts(p.Source).Drafted += uint64(len(p.Tokens))
	before := t.born
	t.judge(p)
	t.unpark()
	for t.live > t.MaxNodes {
		t.evict()
	}
	return t.born > before
}

// verified returns the digest of a verified position, false if it is forgotten.
func (t *Trie) verified(position uint64) (Digest, bool) {
	if position < t.first || position > t.root.position {
		return Digest{}, false
	}
	return t.history[position-t.first], true
}

// find looks for the node with that short digest.
func (l *leaf) find(digest []byte) *leaf {
	if l.digest.Is(digest) {
		return l
	}
	for _, child := range l.children {
		if found := child.find(digest); found != nil {
			return found
		}
	}
	return nil
}

// judge inserts or discards each token of a proposal, or parks the whole proposal. It first checks
// for a known base digest at the wrong position (TRIE-2).
func (t *Trie) judge(p *Proposal) {
	base := t.root.find(p.Base)
	switch {
	case base != nil && base.position != p.Position:
		t.waste(p.Source, Wrong, len(p.Tokens))
	case p.Position < t.first:
		t.waste(p.Source, Stale, len(p.Tokens))
	case p.Position <= t.root.position:
		digest, _ := t.verified(p.Position)
		if !digest.Is(p.Base) {
			t.waste(p.Source, Wrong, len(p.Tokens))
			return
		}
		t.hang(p, base, &digest)
	case base != nil:
		t.hang(p, base, nil)
	case p.Position > t.root.position+uint64(t.MaxAhead):
		t.waste(p.Source, TooDeep, len(p.Tokens))
	case t.MaxParked == 0:
		t.waste(p.Source, Orphan, len(p.Tokens))
	default:
		if len(t.parked) == t.MaxParked {
			t.unparkFirst()
		}
		t.parked = append(t.parked, p)
		t.counts(p.Source).Parked += uint64(len(p.Tokens))
	}
}

func (t *Trie) unparkFirst() {
	oldest := t.parked[0]
	t.parked = t.parked[1:]
	t.counts(oldest.Source).Parked -= uint64(len(oldest.Tokens))
	t.waste(oldest.Source, Orphan, len(oldest.Tokens))
}

// spot records where a token of a proposal ended up.
type spot struct {
	leaf   *leaf   // in the trie, or the root
	stale  *Digest // on the verified path, before the root
	height uint64
	cause  int // waste cause of this token and its descendants
}

// hang walks a proposal from its base: either below a trie node, or along the verified tokens
// starting at `stale` (TRIE-3).
func (t *Trie) hang(p *Proposal, base *leaf, stale *Digest) {
	spots := []spot{{leaf: base, stale: stale, height: p.Position}}
	for i, token := range p.Tokens {
		score := 16
		if p.Scores != nil {
			score = int(p.Scores[i])
		}
		spots = append(spots, t.place(p.Source, spots[parentOf(p.Parents, i+1)], token, score))
	}
}

func (t *Trie) place(source string, above spot, token uint32, score int) spot {
	if above.leaf == nil && above.stale == nil {
		t.waste(source, above.cause, 1)
		return above
	}
	if above.leaf == nil {
		digest := above.stale.Then(token)
		if said, _ := t.verified(above.height + 1); said != digest {
			t.waste(source, Wrong, 1)
			return spot{cause: Wrong}
		}
		t.waste(source, Stale, 1)
		if above.height+1 == t.root.position {
			return spot{leaf: t.root}
		}
		return spot{stale: &digest, height: above.height + 1}
	}
	for _, child := range above.leaf.children {
		if child.token == token {
			t.waste(source, Duplicate, 1)
			if score < child.cost {
				child.cost = score
			}
			return spot{leaf: child}
		}
	}
	if above.leaf.position+1 > t.root.position+uint64(t.MaxAhead) {
		t.waste(source, TooDeep, 1)
		return spot{cause: TooDeep}
	}
	t.born++
	child := &leaf{digest: above.leaf.digest.Then(token), position: above.leaf.position + 1, token: token,
		cost: score, born: t.born, source: source, parent: above.leaf}
	above.leaf.children = append(above.leaf.children, child)
	t.live++
	t.counts(source).Live++
	return spot{leaf: child}
}

// unpark retries the parked proposals whose base has appeared, or whose position the root has
// reached (TRIE-4).
func (t *Trie) unpark() {
	for i := 0; i < len(t.parked); i++ {
		p := t.parked[i]
		if p.Position > t.root.position && t.root.find(p.Base) == nil {
			continue
		}
		t.parked = append(append([]*Proposal(nil), t.parked[:i]...), t.parked[i+1:]...)
		t.counts(p.Source).Parked -= uint64(len(p.Tokens))
		t.judge(p)
		i = -1
	}
}

// pathCost is the sum of the costs from below the root down to a node (TRIE-6).
func (l *leaf) pathCost() int {
	if l.parent == nil {
		return 0
	}
	return l.cost + l.parent.pathCost()
}

// each visits all nodes below a node.
func (l *leaf) each(visit func(*leaf)) {
	for _, child := range l.children {
		visit(child)
		child.each(visit)
	}
}

// evict drops the least likely node that is not being verified (TRIE-6, TRIE-7). It is the
// costliest and newest node, so it has no children.
func (t *Trie) evict() {
	var worst *leaf
	highest := -1
	t.root.each(func(l *leaf) {
		if cost := l.pathCost(); !l.flying && (cost > highest || cost == highest && l.born > worst.born) {
			worst, highest = l, cost
		}
	})
	if worst == nil {
		return
	}
	siblings := worst.parent.children[:0]
	for _, l := range worst.parent.children {
		if l != worst {
			siblings = append(siblings, l)
		}
	}
	worst.parent.children = siblings
	t.drop(worst, Evicted)
}

// drop counts a live node as waste.
func (t *Trie) drop(l *leaf, cause int) {
	t.live--
	t.counts(l.source).Live--
	t.waste(l.source, cause, 1)
}

// Choose selects the tree for a VERIFY: the nodes of least path cost, limited to budget nodes and
// depth levels (TRIE-11). For a chain, parents is nil.
func (t *Trie) Choose(budget, depth int, chain bool) (tokens wire.Tokens, parents []byte) {
	tokens, parents = wire.Tokens{}, []byte{}
	isChain := true
	type offer struct {
		leaf   *leaf
		parent int
		cost   int
	}
	var open []offer
	grow := func(l *leaf, number, cost int) {
		if l.position >= t.root.position+uint64(depth) {
			return
		}
		for _, child := range l.children {
			open = append(open, offer{child, number, cost + child.cost})
		}
	}
	grow(t.root, 0, 0)
	for len(open) > 0 && len(tokens) < budget {
		sort.SliceStable(open, func(i, j int) bool { return open[i].cost < open[j].cost })
		next := open[0]
		open = open[1:]
		if chain {
			open = nil
		}
		next.leaf.flying = true
		tokens = append(tokens, next.leaf.token)
		parents = append(parents, byte(next.parent))
		isChain = isChain && next.parent == len(tokens)-1
		grow(next.leaf, len(tokens), next.cost)
	}
	if isChain {
		parents = nil
	}
	return tokens, parents
}

// Advance moves the root along tokens, of which the first `accepted` were drafts in the VERIFY
// (TRIE-8). It returns the drafter of each accepted token.
func (t *Trie) Advance(tokens wire.Tokens, accepted int) []string {
	var origins []string
	root := t.root
	for i, token := range tokens {
		var next *leaf
		for _, child := range root.children {
			if child.token == token {
				next = child
				continue
			}
			t.drop(child, Wrong)
			child.each(func(l *leaf) { t.drop(l, Wrong) })
		}
		switch {
		case next == nil:
			next = &leaf{digest: root.digest.Then(token), position: root.position + 1}
		case i < accepted:
			t.live--
			t.counts(next.source).Live--
			t.counts(next.source).Accepted++
		default:
			t.drop(next, Late)
		}
		if i < accepted {
			origins = append(origins, next.source)
		}
		t.history = append(t.history, next.digest)
		root = next
	}
	t.root = root
	root.parent = nil
	root.each(func(l *leaf) { l.flying = false })
	t.unpark()
	return origins
}

// Land clears the in-flight marks after a VERIFY was lost.
func (t *Trie) Land() {
	t.root.each(func(l *leaf) { l.flying = false })
}

// End counts all remaining drafts as waste (TRIE-9).
func (t *Trie) End() {
	t.root.each(func(l *leaf) { t.drop(l, Unverified) })
	t.root.children = nil
	for _, p := range t.parked {
		t.counts(p.Source).Parked -= uint64(len(p.Tokens))
		t.waste(p.Source, Unverified, len(p.Tokens))
	}
	t.parked = nil
}

// Total sums the counters of all drafters.
func (t *Trie) Total() TokenCounts {
	var total TokenCounts
	for _, counts := range t.Counts {
		total.Drafted += counts.Drafted
		total.Accepted += counts.Accepted
		total.Live += counts.Live
		total.Parked += counts.Parked
		for cause, tokens := range counts.Waste {
			total.Waste[cause] += tokens
		}
	}
	return total
}
