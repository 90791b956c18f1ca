package adapter

import (
	"crypto/sha256"

	"example.org/dsdp/protocol"
	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

func digestOf(data []byte) protocol.Digest {
	return sha256.Sum256(data)
}

func drafter(in *struct {
	Contract  wire.Contract
	Committed wire.Tokens
	Steps     []struct {
		Propose *wire.Propose
		Advance *wire.Advance
	}
}) (any, error) {
	type result struct {
		Position    uint64
		Digest      protocol.Digest
		Outstanding int
	}
	drafts, results := protocol.NewDrafts(&in.Contract, in.Committed), []result{}
	for _, step := range in.Steps {
		if step.Propose != nil {
			drafts.Propose(step.Propose)
			continue
		}
		if refusal := drafts.Advance(step.Advance); refusal != nil {
			return nil, refusal
		}
		results = append(results, result{drafts.Verified.Position(), drafts.Verified.Digest(), drafts.Outstanding()})
	}
	return struct{ Results []result }{results}, nil
}

type trieStep struct {
	Graft  *protocol.Proposal
	Verify *struct {
		Budget int
		Depth  *int
	}
	Advance *struct {
		Tokens   wire.Tokens
		Accepted int
	}
}

func trie(in *struct {
	Position                      uint64
	Digest                        protocol.Digest
	MaxNodes, MaxAhead, MaxParked int
	Steps                         []trieStep
}) (any, error) {
	t, results := protocol.NewTrie(in.Position, in.Digest), []any{}
	t.MaxNodes, t.MaxAhead, t.MaxParked = in.MaxNodes, in.MaxAhead, in.MaxParked
	position, digest := in.Position, in.Digest
	for _, step := range in.Steps {
		result := map[string]any{}
		switch {
		case step.Graft != nil:
			t.Graft(step.Graft)
		case step.Verify != nil:
			tokens, parents := t.Choose(step.Verify.Budget, wire.Or(step.Verify.Depth, 1<<31), false)
			results = append(results, struct{ Paths []wire.Tokens }{paths(tokens, parents)})
			continue
		case step.Advance != nil:
			origins := make([]any, len(step.Advance.Tokens))
			for i, source := range t.Advance(step.Advance.Tokens, step.Advance.Accepted) {
				origins[i] = source
			}
			for _, token := range step.Advance.Tokens {
				position, digest = position+1, digest.Then(token)
			}
			result["position"], result["digest"], result["origins"] = position, digest, origins
		default:
			t.End()
		}
		result["live"], result["parked"], result["waste"] = t.Live(), t.Parked(), t.Recent()
		results = append(results, result)
	}
	return struct {
		Results []any
		Counts  map[string]*protocol.TokenCounts `json:"books"`
	}{results, t.Counts}, nil
}

// paths returns the tokens from the root to each node of a tree.
func paths(tokens wire.Tokens, parents []byte) []wire.Tokens {
	all := []wire.Tokens{}
	for i, token := range tokens {
		path, parent := wire.Tokens{}, i
		if parents != nil {
			parent = int(parents[i])
		}
		if parent > 0 {
			path = append(path, all[parent-1]...)
		}
		all = append(all, append(path, token))
	}
	return all
}

func verdict(in *struct {
	Contract   wire.Contract
	Committed  wire.Tokens
	MaxContext uint64
	Verify     wire.Verify
}) (any, error) {
	model, err := sampling.ParseModel(in.Contract.Model)
	if err != nil {
		return nil, err
	}
	context := sampling.EmptyContext.After(in.Contract.Prompt...).After(in.Committed...)
	known := protocol.ContractPrefix(&in.Contract, in.Committed)
	rounds := protocol.Rounds{Contract: &in.Contract, Prefix: known, Waiting: &in.Verify, MaxContext: in.MaxContext}
	said, err := rounds.Walk(model, &context)
	return struct{ Verdict *wire.Verdict }{said}, err
}

func checkVerify(in *struct {
	Contract                    wire.Contract
	Committed                   wire.Tokens
	Features                    []string
	MaxNodes, MaxContext, Round uint64
	Verify                      wire.Verify
}) (any, error) {
	known := protocol.ContractPrefix(&in.Contract, in.Committed)
	rounds := protocol.Rounds{Contract: &in.Contract, Prefix: known, Verdicts: in.Round - 1, MaxNodes: in.MaxNodes, MaxContext: in.MaxContext}
	return struct{}{}, refused(rounds.Verify(&in.Verify, features(in.Features)))
}

func checkVerdict(in *struct {
	Contract   wire.Contract
	Committed  wire.Tokens
	MaxContext uint64
	Verify     wire.Verify
	Verdict    wire.Verdict
}) (any, error) {
	known := protocol.ContractPrefix(&in.Contract, in.Committed)
	rounds := protocol.Rounds{Contract: &in.Contract, Prefix: known, Waiting: &in.Verify, MaxContext: in.MaxContext}
	path, tokens, refusal := rounds.CheckVerdict(&in.Verdict)
	return struct {
		Path   []uint64
		Tokens wire.Tokens
	}{path, tokens}, refused(refusal)
}

func adopt(in *struct {
	Contract  wire.Contract
	Committed wire.Tokens
	View      uint64
	N, Own    int
	Reports   []struct {
		Member   int
		Enlisted wire.Enlisted
	}
}) (any, error) {
	reports, ready := map[int]*wire.Enlisted{}, false
	var counted []*wire.Enlisted
	for i := range in.Reports {
		report := &in.Reports[i]
		if protocol.CheckReport(&report.Enlisted) == nil {
			reports[report.Member] = &report.Enlisted
			counted = append(counted, &report.Enlisted)
			ready = ready || report.Member == in.Own
		}
	}
	if !ready || len(counted) < protocol.Majority(in.N) {
		return map[string]any{"ready": false}, nil
	}
	adopted, _, refusal := protocol.Adopt(protocol.ContractPrefix(&in.Contract, in.Committed), counted)
	if refusal != nil {
		return nil, refusal
	}
	type prepare struct {
		Member  int
		Prepare *wire.Prepare
	}
	prepares := []prepare{}
	for member := 0; member < in.N && adopted.Anew; member++ {
		if report := reports[member]; report != nil {
			prepares = append(prepares, prepare{member, protocol.CatchUp(adopted.Chain, report.Committed, in.View, adopted.Height, adopted.Finish)})
		}
	}
	return struct {
		Ready    bool
		Position uint64
		Digest   protocol.Digest
		Height   uint64
		Finish   *uint64
		Prepares []prepare
	}{true, adopted.Chain.Position(), adopted.Chain.Digest(), adopted.Height, adopted.Finish, prepares}, nil
}

func voter(in *struct {
	Own   []byte
	Steps []struct {
		Channel string
		From    []byte
		Type    string
		Fields  any
		Lost    *string
	}
}) (any, error) {
	keeper, results := protocol.NewVoter(in.Own), [][]any{}
	for _, step := range in.Steps {
		sent := []any{}
		if step.Lost != nil {
			keeper.Lost(*step.Lost)
			results = append(results, sent)
			continue
		}
		message, err := readMessage(step.Type, step.Fields)
		if err != nil {
			return nil, err
		}
		for _, reply := range keeper.Take(step.Channel, step.From, message) {
			if reply.Refusal != nil {
				sent = append(sent, map[string]any{"channel": reply.Channel, "type": "ERROR", "code": reply.Refusal.Code.String()})
				continue
			}
			sent = append(sent, map[string]any{"channel": reply.Channel, "type": wire.InfoOf(reply.Message).Name, "fields": reply.Message})
		}
		results = append(results, sent)
	}
	return struct{ Results [][]any }{results}, nil
}
