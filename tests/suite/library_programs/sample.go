// Samples the rows that cases.json describes. Prints the token, the margin, five siblings and the best time in ms.
package main

import (
	"encoding/binary"
	"encoding/json"
	"math"
	"os"
	"time"

	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

func main() {
	var cases []struct {
		wire.Sampling
		File     string
		Position uint64
		Repeats  int
		Pairs    bool
	}
	text, _ := os.ReadFile("cases.json")
	json.Unmarshal(text, &cases)
	for _, c := range cases {
		data, _ := os.ReadFile(c.File)
		row := make(sampling.Row, len(data)/4)
		for i := range row {
			id := i
			if c.Pairs {
				id = len(row) - 1 - i
			}
			row[i] = sampling.Logit{Token: uint32(id), Value: math.Float32frombits(binary.LittleEndian.Uint32(data[4*id:]))}
		}
		var token uint32
		var margin uint64
		best := math.Inf(1)
		for i := 0; i < c.Repeats; i++ {
			start := time.Now()
			token, margin, _ = sampling.Choose(row, &c.Sampling, c.Position)
			best = math.Min(best, 1000*time.Since(start).Seconds())
		}
		siblings, _ := sampling.Siblings(row, &c.Sampling, c.Position, 5)
		json.NewEncoder(os.Stdout).Encode([]any{token, margin, siblings, best})
	}
}
