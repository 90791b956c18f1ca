package sampling

import (
	"errors"
	"math"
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

type candidate struct {
	token uint32
	fixed int64 // F(v)
	value float32
	score int64
}

// rank sorts a row's eligible tokens, best first (S-SAMP-2, S-SAMP-3).
func rank(row Row) ([]candidate, error) {
	var ranked []candidate
	for _, logit := range row {
		if logit.Value != logit.Value {
			return nil, errRow
		}
		if !math.IsInf(float64(logit.Value), -1) {
			ranked = append(ranked, candidate{token: logit.Token, fixed: Fixed(logit.Value), value: logit.Value})
		}
	}
	if len(ranked) == 0 {
		return nil, errRow
	}
	sort.Slice(ranked, func(i, j int) bool {
		if ranked[i].value != ranked[j].value {
			return ranked[i].value > ranked[j].value
		}
		return ranked[i].token < ranked[j].token
	})
	return ranked, nil
}

// order returns the tokens that pass the sampling filters and their scores, best first (S-SAMP-3,
// S-SAMP-7).
func order(row Row, s *wire.Sampling, position uint64) ([]candidate, error) {
	ranked, err := rank(row)
	if err != nil {
		return nil, err
	}
	best := ranked[0].fixed
	if s.Temperature == 0 {
		for i := range ranked {
			ranked[i].score = ranked[i].fixed
		}
		return ranked, nil
	}
	if s.TopK > 0 && s.TopK < uint64(len(ranked)) {
		ranked = ranked[:s.TopK]
	}
	factor := Factor(s.Temperature)
	if s.TopP < 1<<16 {
		var sum uint64
		for _, c := range ranked {
			sum += uint64(Weight(distance(best-c.fixed, factor)))
		}
		need := sum>>16*s.TopP + sum%(1<<16)*s.TopP>>16
		if need == 0 {
			need = 1
		}
		var reached uint64
		for i, c := range ranked {
			if reached += uint64(Weight(distance(best-c.fixed, factor))); reached >= need {
				ranked = ranked[:i+1]
				break
			}
		}
	}
	for i, c := range ranked {
		ranked[i].score = Noise(Word(s.Seed, domainNoise, position, c.token)) - distance(best-c.fixed, factor)
	}
	sort.Slice(ranked, func(i, j int) bool {
		if ranked[i].score != ranked[j].score {
			return ranked[i].score > ranked[j].score
		}
		return ranked[i].token < ranked[j].token
	})
	return ranked, nil
}

// Choose returns the token for a position and the margin of the choice, by the
// coupled rule (S-SAMP-7, S-SAMP-9).
func Choose(row Row, s *wire.Sampling, position uint64) (token uint32, margin uint64, err error) {
	ordered, err := order(row, s, position)
	if err != nil {
		return 0, 0, err
	}
	margin = maxMargin
	if len(ordered) > 1 {
		if apart := uint64(ordered[0].score - ordered[1].score); apart < margin {
			margin = apart
		}
	}
	return ordered[0].token, margin, nil
}

// Siblings returns the count tokens with the best scores, best first (S-SAMP-10).
func Siblings(row Row, s *wire.Sampling, position uint64, count int) (wire.Tokens, error) {
	ordered, err := order(row, s, position)
	if err != nil {
		return nil, err
	}
	tokens := wire.Tokens{}
	for i := 0; i < len(ordered) && i < count; i++ {
		tokens = append(tokens, ordered[i].token)
	}
	return tokens, nil
}
