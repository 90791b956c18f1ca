package protocol

import "example.org/dsdp/wire"

// Drafts is the state that both ends of a draft channel track identically: the last announced
// verified prefix, and the draft nodes that descend from it (D-4, D-6, D-7).
type Drafts struct {
	Verified   *Prefix
	vocabulary uint64
	root       *place
	places     map[Digest]*place
	shorts     map[[16]byte]*place
	nodes      []*place // indexed by number - 1; nil if no longer a descendant of the prefix
	count      int
}

// place is a drafted extension of the verified prefix. If it was proposed more than once, it has
// several node numbers.
type place struct {
	digest   Digest
	position uint64
	token    uint32
	parent   *place
	children []*place
	numbers  []int
}

// NewDrafts starts from the prefix that ATTACH announces.
func NewDrafts(contract *wire.Contract, committed wire.Tokens) *Drafts {
	d := &Drafts{Verified: ContractPrefix(contract, committed), vocabulary: contract.VocabularySize}
	d.plant(&place{digest: d.Verified.Digest(), position: d.Verified.Position()})
	return d
}

// plant makes a place the root and indexes its subtree.
func (d *Drafts) plant(root *place) {
	root.parent = nil
	d.root, d.places, d.shorts, d.count = root, map[Digest]*place{}, map[[16]byte]*place{}, 0
	var visit func(p *place)
	visit = func(p *place) {
		d.enter(p)
		if p != root {
			d.count += len(p.numbers)
		}
		for _, child := range p.children {
			visit(child)
		}
	}
	visit(root)
}

func (d *Drafts) enter(p *place) {
	d.places[p.digest] = p
	var short [16]byte
	copy(short[:], p.digest.Short())
	d.shorts[short] = p
}

// Drafted is the number of nodes that were ever proposed (D-4).
func (d *Drafts) Drafted() int {
	return len(d.nodes)
}

// Outstanding is the number of nodes that use credit (D-6).
func (d *Drafts) Outstanding() int {
	return d.count
}

// Propose numbers the nodes of a PROPOSE, even if its base is stale or unknown.
func (d *Drafts) Propose(m *wire.Propose) {
	// ends holds each node's digest, or nil if the base is unknown.
	ends := []*Digest{d.base(m)}
	for i, token := range m.Tokens {
		parent := ends[parentOf(m.Parents, i+1)]
		var digest *Digest
		var node *place
		if parent != nil {
			digest = wire.Some(parent.Then(token))
			node = d.places[*digest]
			if above := d.places[*parent]; node == nil && above != nil {
				node = &place{digest: *digest, position: above.position + 1, token: token, parent: above}
				above.children = append(above.children, node)
				d.enter(node)
			}
		}
		ends = append(ends, digest)
		if node == d.root {
			node = nil
		}
		d.nodes = append(d.nodes, node)
		if node != nil {
			node.numbers = append(node.numbers, len(d.nodes))
			d.count++
		}
	}
}

// base returns the full digest of the prefix that a PROPOSE extends (D-10).
func (d *Drafts) base(m *wire.Propose) *Digest {
	if d.Verified.Has(m.Position, m.Base) {
		return wire.Some(d.Verified.At(m.Position))
	}
	var short [16]byte
	copy(short[:], m.Base)
	if p := d.shorts[short]; p != nil && p.position == m.Position {
		return &p.digest
	}
	return nil
}

// Advance moves the verified prefix (D-7).
func (d *Drafts) Advance(m *wire.Advance) *wire.Refusal {
	refuse := func(format string, values ...any) *wire.Refusal {
		return wire.Refuse(wire.AdvanceInvalid, "D-7", format, values...)
	}
	if token, found := wire.Outside(m.Tokens, d.vocabulary); found {
		return refuse("token %d in a vocabulary of %d", token, d.vocabulary)
	}
	root := d.root
	var path wire.Tokens
	if m.Ref != 0 {
		if m.Ref > uint64(len(d.nodes)) || d.nodes[m.Ref-1] == nil {
			return refuse("node %d does not hang below position %d", m.Ref, d.root.position)
		}
		root = d.nodes[m.Ref-1]
		path = root.path()
	}
	path = append(path, m.Tokens...)
	if end := d.root.position + uint64(len(path)); m.Position != end {
		return refuse("position %d, the path ends at %d", m.Position, end)
	}
	if len(path) == 0 {
		return nil
	}
	for _, token := range m.Tokens {
		root = root.next(token)
	}
	d.Verified.Append(path...)
	d.forget(d.root, root)
	if root.digest != d.Verified.Digest() {
		root = &place{digest: d.Verified.Digest(), position: d.Verified.Position()}
	}
	d.plant(root)
	return nil
}

// Reference encodes a path from the verified prefix for ADVANCE: the deepest drafted node on the
// path, and the tokens after it (D-7).
func (d *Drafts) Reference(path wire.Tokens) (ref uint64, tokens wire.Tokens) {
	tokens = path
	at := d.root
	for i, token := range path {
		if at = at.next(token); len(at.numbers) > 0 {
			ref, tokens = uint64(at.numbers[0]), path[i+1:]
		}
	}
	return ref, append(wire.Tokens{}, tokens...)
}

// forget drops the numbers of all nodes that are not descendants of keep.
func (d *Drafts) forget(from, keep *place) {
	for _, number := range from.numbers {
		d.nodes[number-1] = nil
	}
	if from == keep {
		return
	}
	for _, child := range from.children {
		d.forget(child, keep)
	}
}

// next returns the child with that token; an empty place where there is none.
func (p *place) next(token uint32) *place {
	for _, child := range p.children {
		if child.token == token {
			return child
		}
	}
	return &place{}
}

// path returns the tokens from the root to this place.
func (p *place) path() wire.Tokens {
	if p.parent == nil {
		return nil
	}
	return append(p.parent.path(), p.token)
}
