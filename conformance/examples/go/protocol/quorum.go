package protocol

import (
	"sort"

	"example.org/dsdp/wire"
)

// Majority returns the quorum size for n voters.
func Majority(n int) int {
	return n/2 + 1
}

// CommittedHeight returns the height that a majority of n voters has reached, or 0 if there is
// none. heights holds each voter's highest vote in this view.
func CommittedHeight(n int, heights []uint64) uint64 {
	sorted := append([]uint64(nil), heights...)
	sort.Slice(sorted, func(i, j int) bool { return sorted[i] > sorted[j] })
	if len(sorted) < Majority(n) {
		return 0
	}
	return sorted[Majority(n)-1]
}

// Adopted is the log that a new leader continues from.
type Adopted struct {
	Chain  *Prefix
	Finish *uint64
	Height uint64 // height of the last block
	Anew   bool   // the log's tail must be proposed again, as the block at Height
}

// CheckReport checks that a voter's log report is self-consistent.
func CheckReport(m *wire.Enlisted) *wire.Refusal {
	if m.Committed > m.Position {
		return mismatch("Q-31", "committed up to %d in a log that ends at %d", m.Committed, m.Position)
	}
	return nil
}

// Adopt selects the best log among a majority's reports. known is the prefix that the leader knew
// to be committed. On a refusal the leader must resign, and which is the index of the offending
// report.
func Adopt(known *Prefix, reports []*wire.Enlisted) (adopted *Adopted, which int, refusal *wire.Refusal) {
	best := 0
	for i, report := range reports {
		if (Label{reports[best].View, reports[best].Height}).Below(Label{report.View, report.Height}) {
			best = i
		}
	}
	log := reports[best]
	chain := NewPrefix(known.At(0), known.From(0)...)
	chain.Append(log.Tokens...)
	if log.Position != chain.Position() || !chain.Has(log.Position, log.Digest) {
		return nil, best, mismatch("Q-31", "the log does not go on from the prefix at %d", known.Position())
	}
	for i, report := range reports {
		if report.Committed > chain.Position() {
			return nil, i, mismatch("Q-31", "committed up to %d, the best log ends at %d", report.Committed, chain.Position())
		}
	}
	adopted = &Adopted{Chain: chain, Finish: log.Finish, Height: log.Height}
	if len(log.Tokens) > 0 || log.Finish != nil {
		adopted.Height++
		adopted.Anew = true
	}
	return adopted, 0, nil
}

// CatchUp builds the first PREPARE for a voter: from the committed position that it reported to the
// end of the chain.
func CatchUp(chain *Prefix, committed, view, height uint64, finish *uint64) *wire.Prepare {
	base, end := chain.At(committed), chain.Digest()
	return &wire.Prepare{View: view, Height: height, Position: committed, Base: base[:],
		Tokens: chain.From(committed), Digest: end[:], Finish: finish}
}
