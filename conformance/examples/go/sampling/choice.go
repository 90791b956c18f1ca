package sampling

import (
	"errors"
	"math"
	"math/bits"
	"sort"

	"example.org/dsdp/wire"
)

// Logit is the logit of one token. Its JSON form is that of llama-server's top_logprobs.
type Logit struct {
	Token uint32  `json:"id"`
	Value float32 `json:"logprob"`
}

// Row holds the logits after a prefix. Missing tokens have a logit of minus infinity.
type Row []Logit

// errRow is a model's failure: V-8, D-8.
var errRow = errors.New("the row holds a NaN, or no token that could be chosen (S-SAMP-2)")

// maxMargin is the margin where there is no other token (S-SAMP-9).
const maxMargin = 1<<32 - 1

const (
	maxNoise    = 33 * one
	lowestLogit = -math.MaxFloat32 // Minus infinity excludes a token (S-SAMP-2).
	bucketShift = 20
)

// candidate is a token with its logit or its score. A float64 holds either exactly.
type candidate struct {
	token uint32
	value float64
}

func (c candidate) precedes(other candidate) bool {
	return c.value > other.value || c.value == other.value && c.token < other.token
}

// selection keeps the best candidates. Rows can have 250,000 entries, which is too many to sort.
type selection struct {
	count   int
	last    candidate // nothing after it can be selected
	entries []candidate
}

func newSelection(count int, floor float64) *selection {
	return &selection{count: count, last: candidate{math.MaxUint32, floor}}
}

func (s *selection) add(c candidate) {
	if s.last.precedes(c) {
		return
	}
	if s.entries = append(s.entries, c); len(s.entries)/2 >= s.count {
		s.last = s.sorted()[s.count-1]
	}
}

func (s *selection) sorted() []candidate {
	sort.Slice(s.entries, func(i, j int) bool { return s.entries[i].precedes(s.entries[j]) })
	if len(s.entries) > s.count {
		s.entries = s.entries[:s.count]
	}
	return s.entries
}

// rank returns a row's first count tokens, best first (S-SAMP-3), or nil for an invalid row.
func rank(row Row, count int) (ranked Row) {
	best := newSelection(count, lowestLogit)
	floor := float32(lowestLogit)
	for _, logit := range row {
		if logit.Value < floor {
			continue
		}
		if logit.Value != logit.Value {
			return nil
		}
		best.add(candidate{logit.Token, float64(logit.Value)})
		floor = float32(best.last.value)
	}
	for _, c := range best.sorted() {
		ranked = append(ranked, Logit{c.token, float32(c.value)})
	}
	return ranked
}

// scale converts logits to distances from the best one (S-SAMP-6).
type scale struct {
	peak   int64
	factor uint64
}

func (s scale) distance(logit Logit) int64 {
	return distance(s.peak-Fixed(logit.Value), s.factor)
}

// lowest returns a lower bound for the logits within a distance. Distances and logits are clamped,
// so there may be none.
func (s scale) lowest(limit float64) float32 {
	estimate := (float64(s.peak)-(limit+one)*(1<<32)/float64(s.factor))/one - 1
	if limit >= noWeight || estimate <= -1<<28 {
		return lowestLogit
	}
	return float32(estimate)
}

// nucleus returns the tokens that top-p keeps (S-SAMP-7). A histogram of the weights shows which
// few of them need sorting.
func nucleus(row Row, s scale, topP uint64) (kept Row) {
	var masses [noWeight>>bucketShift + 1]uint64
	var sum uint64
	for _, logit := range row {
		if logit.Value >= lowestLogit {
			x := s.distance(logit)
			weight := uint64(Weight(x))
			masses[x>>bucketShift] += weight
			sum += weight
		}
	}
	need := sum>>16*topP + sum%(1<<16)*topP>>16
	var last int64
	var reached uint64
	for ; reached+masses[last] < need; last++ {
		reached += masses[last]
	}
	var edge Row
	lowest := s.lowest(float64((last + 1) << bucketShift))
	for _, logit := range row {
		if logit.Value < lowest {
			continue
		}
		if bucket := s.distance(logit) >> bucketShift; bucket < last {
			kept = append(kept, logit)
		} else if bucket == last {
			edge = append(edge, logit)
		}
	}
	for _, logit := range rank(edge, len(edge)) {
		kept = append(kept, logit)
		if reached += uint64(Weight(s.distance(logit))); reached >= need {
			break
		}
	}
	return kept
}

// order returns the count tokens with the best scores after the sampling filters (S-SAMP-3, S-SAMP-7).
func order(row Row, s *wire.Sampling, position uint64, count int) (ordered []candidate, err error) {
	if s.Temperature > 0 && s.TopK > 0 && s.TopK < uint64(len(row)) {
		row = rank(row, int(s.TopK))
	}
	ranked := rank(row, count)
	if ranked == nil {
		return nil, errRow
	}
	if s.Temperature == 0 {
		for _, logit := range ranked {
			ordered = append(ordered, candidate{logit.Token, float64(Fixed(logit.Value))})
		}
		return ordered, nil
	}
	scale := scale{Fixed(ranked[0].Value), Factor(s.Temperature)}
	if s.TopP < 1<<16 {
		row = nucleus(row, scale, s.TopP)
		ranked = rank(row, count)
	}
	// The scores of the likeliest tokens rule out most others before their noise is computed.
	floor := math.Inf(1)
	for _, logit := range ranked {
		floor = math.Min(floor, float64(Noise(Word(s.Seed, domainNoise, position, logit.Token))-scale.distance(logit)))
	}
	best := newSelection(count, floor)
	lowest := scale.lowest(maxNoise - floor)
	var words [4]uint32
	block := uint32(math.MaxUint32)
	for _, logit := range row {
		if logit.Value < lowest {
			continue
		}
		if logit.Token/4 != block {
			block = logit.Token / 4
			words = Words(s.Seed, domainNoise, position, block)
		}
		word, x := words[logit.Token%4], scale.distance(logit)
		// A word with n leading ones has less than n + 1 bits of noise.
		if float64(int64(bits.LeadingZeros32(^word)+1)*one-x) >= best.last.value {
			best.add(candidate{logit.Token, float64(Noise(word) - x)})
		}
	}
	return best.sorted(), nil
}

// Choose returns the token for a position and the margin of the choice, by the
// coupled rule (S-SAMP-7, S-SAMP-9).
func Choose(row Row, s *wire.Sampling, position uint64) (token uint32, margin uint64, err error) {
	ordered, err := order(row, s, position, 2)
	if err != nil {
		return 0, 0, err
	}
	margin = maxMargin
	if len(ordered) > 1 {
		if apart := uint64(ordered[0].value - ordered[1].value); apart < margin {
			margin = apart
		}
	}
	return ordered[0].token, margin, nil
}

// Siblings returns the count tokens with the best scores, best first (S-SAMP-10).
func Siblings(row Row, s *wire.Sampling, position uint64, count int) (wire.Tokens, error) {
	if count < 1 {
		return wire.Tokens{}, nil
	}
	ordered, err := order(row, s, position, count)
	if err != nil {
		return nil, err
	}
	tokens := wire.Tokens{}
	for _, c := range ordered {
		tokens = append(tokens, c.token)
	}
	return tokens, nil
}
