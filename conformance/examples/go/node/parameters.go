package node

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"sort"

	"example.org/dsdp/wire"
)

// Request holds a client's session parameters. The target model comes from Config.
type Request struct {
	Prompt wire.Tokens
	// Deprecated: use Sampling. The unit is 1/65536, and 0 is greedy.
	Temperature uint64
	// Deprecated: use Sampling.
	TopK uint64
	// Deprecated: use Sampling. The unit is 1/65536.
	TopP *uint64
	// Deprecated: use Sampling. Here, 0 is a seed like any other.
	Seed          uint64
	MaxTokens     uint64 // default: as many as fit in the context
	StopTokens    wire.Tokens
	CommitProfile *uint64 // default: solo; in Config.Session, quorum if the leader is also a voter
	MaxDrafters   *uint64 // default: 8
	Origins       uint64
	Sampling      Sampling
}

// Sampling selects how the target chooses tokens. The zero value is greedy.
type Sampling struct {
	Temperature float64
	TopK        int     // default: no limit
	TopP        float64 // default: 1
	Seed        *uint64 // default: random
}

// normalized returns the request in the wire's terms: fixed-point numbers, and a sorted set of stop tokens.
func (r Request) normalized() (Request, error) {
	stops := append(r.StopTokens[:0:0], r.StopTokens...)
	sort.Slice(stops, func(i, j int) bool { return stops[i] < stops[j] })
	r.StopTokens = stops[:0]
	for i, token := range stops {
		if i == 0 || token != stops[i-1] {
			r.StopTokens = append(r.StopTokens, token)
		}
	}
	s := r.Sampling
	switch {
	case s == Sampling{}:
		return r, nil
	case r.Temperature != 0 || r.TopK != 0 || r.TopP != nil || r.Seed != 0:
		return r, errors.New("with Request.Sampling, leave the request's own Temperature, TopK, TopP and Seed unset")
	case !(s.Temperature >= 0 && s.Temperature < 1<<16 && s.TopP >= 0 && s.TopP <= 1 && s.TopK >= 0):
		return r, fmt.Errorf("invalid Request.Sampling %+v: no value may be negative, TopP is at most 1, and Temperature is below 65536", s)
	}
	r.Temperature, r.TopK, r.TopP = fixedPoint(s.Temperature), uint64(s.TopK), wire.Some(fixedPoint(or(s.TopP, 1)))
	r.Seed = wire.Or(s.Seed, binary.BigEndian.Uint64(random(8)))
	return r, nil
}

// fixedPoint rounds to units of 1/65536, but never down to 0.
func fixedPoint(value float64) uint64 {
	if value == 0 {
		return 0
	}
	return or(uint64(math.RoundToEven(value*(1<<16))), 1)
}
