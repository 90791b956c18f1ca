package wire

import "bytes"

// check applies the constraints on a message that its field table cannot express: C-7, Q-1, R-6 to
// R-9, ST-8, ST-14.
func check(message Message) *Refusal {
	switch m := message.(type) {
	case *Hello:
		if m.VersionMin > m.VersionMax {
			return Refuse(MessageInvalid, "C-7", "version_min %d is above version_max %d", m.VersionMin, m.VersionMax)
		}
		if refusal := ascending("roles", m.Roles); refusal != nil {
			return refusal
		}
		return ascending("features", m.Features)
	case *Open:
		return checkContract(&m.Contract, nil)
	case *Attach:
		return checkContract(&m.Contract, m.Committed)
	case *Assign:
		if refusal := whole("sources", m.Sources, "ST-8"); refusal != nil {
			return refusal
		}
		return checkContract(&m.Contract, m.Committed)
	case *Fetch:
		return whole("names", m.Names, "ST-14")
	case *Held:
		return whole("digests", m.Digests, "ST-14")
	case *Enlist:
		if refusal := checkGroup(m.Group); refusal != nil {
			return refusal
		}
		return checkContract(&m.Contract, nil)
	case *Opened:
		if m.Group != nil {
			return checkGroup(m.Group)
		}
	case *Block:
		numbers := make([]uint64, len(m.Drafters))
		for i, entry := range m.Drafters {
			numbers[i] = entry.Number
		}
		if refusal := ascending("numbers of drafters", numbers); refusal != nil {
			return refusal
		}
		return oneEach("origins", m.Origins, m.Tokens)
	case *Propose:
		if refusal := oneEach("scores", m.Scores, m.Tokens); refusal != nil {
			return refusal
		}
		return checkParents(m.Parents, m.Tokens)
	case *Verify:
		return checkParents(m.Parents, m.Tokens)
	case *Verdict:
		if m.Token == nil && m.Finish == nil {
			return Refuse(MessageInvalid, "R-9", "neither token nor finish")
		}
	}
	return nil
}

func whole(what string, list []byte, clause string) *Refusal {
	if len(list)%32 != 0 {
		return Refuse(MessageInvalid, clause, "%s of %d bytes, 32 make one", what, len(list))
	}
	return nil
}

func ascending(what string, values []uint64) *Refusal {
	for i := 1; i < len(values); i++ {
		if values[i] <= values[i-1] {
			return Refuse(MessageInvalid, "R-6", "%s: %d after %d", what, values[i], values[i-1])
		}
	}
	return nil
}

func checkContract(c *Contract, committed Tokens) *Refusal {
	if c.Images != nil {
		return Refuse(MessageInvalid, "C-10", "images without feature IMAGES")
	}
	for i, token := range c.StopTokens {
		if i > 0 && token <= c.StopTokens[i-1] {
			return Refuse(MessageInvalid, "R-6", "stop_tokens: %d after %d", token, c.StopTokens[i-1])
		}
	}
	for _, tokens := range []Tokens{c.Prompt, c.StopTokens, committed} {
		if token, found := Outside(tokens, c.VocabularySize); found {
			return Refuse(MessageInvalid, "R-7", "token %d in a vocabulary of %d", token, c.VocabularySize)
		}
	}
	return nil
}

// Outside returns the first token that a vocabulary of that size does not have.
func Outside(tokens Tokens, vocabulary uint64) (uint32, bool) {
	for _, token := range tokens {
		if uint64(token) >= vocabulary {
			return token, true
		}
	}
	return 0, false
}

func checkGroup(group []byte) *Refusal {
	members := Members(group)
	if len(group)%32 != 0 || len(members)%2 == 0 {
		return Refuse(MessageInvalid, "Q-1", "a group of %d bytes is no odd number of ids", len(group))
	}
	for i, member := range members {
		for _, other := range members[:i] {
			if bytes.Equal(member, other) {
				return Refuse(MessageInvalid, "Q-1", "%x is in the group twice", member[:4])
			}
		}
	}
	return nil
}

// Members cuts a group into its node ids.
func Members(group []byte) [][]byte {
	var members [][]byte
	for ; len(group) >= 32; group = group[32:] {
		members = append(members, group[:32:32])
	}
	return members
}

func oneEach(what string, values []byte, tokens Tokens) *Refusal {
	if values != nil && len(values) != len(tokens) {
		return Refuse(MessageInvalid, "R-8", "%d %s for %d tokens", len(values), what, len(tokens))
	}
	return nil
}

func checkParents(parents []byte, tokens Tokens) *Refusal {
	if refusal := oneEach("parents", parents, tokens); refusal != nil {
		return refusal
	}
	for i, parent := range parents {
		if int(parent) > i {
			return Refuse(MessageInvalid, "R-8", "node %d hangs below node %d, which comes later", i+1, parent)
		}
	}
	return nil
}
