// Package sampling is the arithmetic that makes a stream a function of target,
// parameters, seed and prompt (section 17), and the test model TM-1 (section 18).
package sampling

// Domains of the random words (S-RNG-3).
const (
	domainNoise   = 1
	domainTarget  = 16
	domainDrafter = 17
)

// Philox is Philox4x32 with ten rounds (S-RNG-1).
func Philox(x [4]uint32, key [2]uint32) [4]uint32 {
	for round := 0; round < 10; round++ {
		a, b := 0xD2511F53*uint64(x[0]), 0xCD9E8D57*uint64(x[2])
		x = [4]uint32{uint32(b>>32) ^ x[1] ^ key[0], uint32(b), uint32(a>>32) ^ x[3] ^ key[1], uint32(a)}
		key[0] += 0x9E3779B9
		key[1] += 0xBB67AE85
	}
	return x
}

// Words returns one block of random words (S-RNG-2).
func Words(seed uint64, domain uint32, position uint64, block uint32) [4]uint32 {
	counter := [4]uint32{block, domain, uint32(position), uint32(position >> 32)}
	return Philox(counter, [2]uint32{uint32(seed), uint32(seed >> 32)})
}

// Word returns the word of a token in a domain at a position (S-RNG-2).
func Word(seed uint64, domain uint32, position uint64, token uint32) uint32 {
	return Words(seed, domain, position, token/4)[token%4]
}
