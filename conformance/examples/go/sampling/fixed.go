package sampling

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math"
	"math/bits"
)

// One is 1 as a Q24 number.
const one = 1 << 24

// noWeight is the distance at which weights reach 0; larger ones are clamped (S-SAMP-6).
const noWeight = 1 << 30

type table [4097]int64

// The tables of S-SAMP-4.
var log2Table, tailTable, exp2Table table

// TableDigests has the SHA-256 of each table, as S-SAMP-4 lists them.
var TableDigests = map[string]string{
	"LOG2": "6fdab5116dcc89edd561ff8414c7084437058ea98a27dbebaaa6af5a32de2800",
	"TAIL": "99fa07a0e3f5a8c270295e9200c588f72c4699e211bee823df624a03dcf8db38",
	"EXP2": "f73ea64387dd6bcd8354e18da146d22ded9b311d7f3b5ad0fb45483171790752",
}

func init() {
	for j := range log2Table {
		log2Table[j] = int64(math.Round(one * math.Log1p(float64(j)/4096) / math.Ln2))
		ratio := math.Log2E
		if t := float64(j) / 8192; j > 0 {
			ratio = -math.Log1p(-t) / math.Ln2 / t
		}
		tailTable[j] = int64(math.Round(one * math.Log2(ratio)))
		exp2Table[j] = int64(math.Round((1 << 32) * math.Exp2(-float64(j)/4096)))
	}
	for name, values := range map[string]*table{"LOG2": &log2Table, "TAIL": &tailTable, "EXP2": &exp2Table} {
		if found := values.digest(); found != TableDigests[name] {
			panic(fmt.Sprintf("sampling: table %s has the digest %s: this mathematical library rounds otherwise (S-SAMP-4)", name, found))
		}
	}
}

func (t *table) digest() string {
	var data []byte
	for _, entry := range t {
		data = binary.BigEndian.AppendUint64(data, uint64(entry))
	}
	return fmt.Sprintf("%x", sha256.Sum256(data))
}

// Log is L of S-SAMP-5: the logarithm to base 2 of 1 <= n < 2^36, in Q24.
func Log(n uint64) int64 {
	e := bits.Len64(n) - 1
	f := n<<(36-e) - 1<<36
	j, r := f>>24, int64(f%one)
	return int64(e)*one + log2Table[j] + (log2Table[j+1]-log2Table[j])*r>>24
}

// Noise is G of S-SAMP-5: the Gumbel noise of a random word, in Q24 bits.
func Noise(word uint32) int64 {
	u := 2*uint64(word) + 1
	if word < 1<<31 {
		return 24*one - Log(uint64(33*one-Log(u)))
	}
	z := 1<<33 - u
	j, r := z>>20, int64(z%(1<<20))
	return 33*one - Log(z) - tailTable[j] - (tailTable[j+1]-tailTable[j])*r>>20
}

// Weight is W of S-SAMP-5: 2^-x in Q40, for 0 <= x <= 2^30 in Q24.
func Weight(x int64) int64 {
	j, r := x>>12%4096, x%4096
	return (exp2Table[j] - (exp2Table[j]-exp2Table[j+1])*r>>12) << 8 >> (x >> 24)
}

// Factor is S of S-SAMP-6: the multiplier for logit differences at a temperature above 0.
func Factor(temperature uint64) uint64 {
	return 6196328018 << 16 / temperature
}

// Fixed is F of S-SAMP-6: a logit in Q24.
func Fixed(logit float32) int64 {
	if logit < -1<<28 {
		logit = -1 << 28
	} else if logit > 1<<28 {
		logit = 1 << 28
	}
	return int64(math.Floor(one * float64(logit)))
}

// distance is x(v) of S-SAMP-6: how many bits a token is below the best one, before noise.
func distance(below int64, factor uint64) int64 {
	high, low := bits.Mul64(uint64(below), factor)
	if high >= 1<<31 {
		return noWeight
	}
	if x := high<<32 | low>>32; x < noWeight {
		return int64(x)
	}
	return noWeight
}

// Score is the cost of the probability weight/total (S-SAMP-11, D-5).
func Score(weight, total uint64) uint64 {
	if weight == 0 {
		return 255
	}
	return uint64(math.Min(math.Round(-16*math.Log2(float64(weight)/float64(total))), 255))
}
