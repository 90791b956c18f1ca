package node

import (
	"encoding/json"
	"fmt"
	"os"

	"example.org/dsdp/sampling"
)

const maxVocabulary = 1 << 24

// Vocabulary identifies the target's token ids (S-11).
type Vocabulary struct {
	Size   uint64
	Digest []byte
}

// ReadVocabulary reads a tokenizer.json. For other formats, use sampling.VocabularyDigest.
func ReadVocabulary(path string) (Vocabulary, error) {
	type token struct {
		ID      int
		Content string
	}
	var file struct {
		Model struct{ Vocab json.RawMessage }
		Added []token `json:"added_tokens"`
	}
	data, err := os.ReadFile(path)
	if err != nil {
		return Vocabulary{}, err
	}
	if err := json.Unmarshal(data, &file); err != nil {
		return Vocabulary{}, fmt.Errorf("%s: %w", path, err)
	}
	var tokens []token
	var ids map[string]int
	var unigram [][1]string // [text, score] in the order of the ids
	if json.Unmarshal(file.Model.Vocab, &ids) == nil {
		for text, id := range ids {
			tokens = append(tokens, token{id, text})
		}
	} else if json.Unmarshal(file.Model.Vocab, &unigram) == nil {
		for id, entry := range unigram {
			tokens = append(tokens, token{id, entry[0]})
		}
	}
	if len(tokens) == 0 {
		return Vocabulary{}, fmt.Errorf("%s has no model.vocab; pass the target's tokenizer.json", path)
	}
	var entries [][]byte
	for _, t := range append(tokens, file.Added...) {
		if t.ID < 0 || t.ID >= maxVocabulary {
			return Vocabulary{}, fmt.Errorf("%s has the invalid token id %d", path, t.ID)
		}
		for len(entries) <= t.ID {
			entries = append(entries, nil)
		}
		entries[t.ID] = []byte(t.Content)
	}
	return Vocabulary{uint64(len(entries)), sampling.VocabularyDigest(entries)}, nil
}
