package adapter

import (
	"encoding/hex"
	"fmt"
	"reflect"

	"example.org/dsdp/identity"
	"example.org/dsdp/protocol"
	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

type computeRequest struct {
	Function string
	Input    any
}

func compute(r *computeRequest) (any, error) {
	function, known := functions[r.Function]
	input, isObject := r.Input.(map[string]any)
	if !known || !isObject {
		return nil, unsupported("no function " + r.Function)
	}
	return function(input)
}

// refused converts a refusal to an error; nil stays nil.
func refused(refusal *wire.Refusal) error {
	if refusal == nil {
		return nil
	}
	return refusal
}

// readMessage builds a message from its JSON fields.
func readMessage(name string, fields any) (wire.Message, error) {
	for _, info := range wire.Messages {
		if info.Name == name {
			message := info.New()
			return message, fill(reflect.ValueOf(message).Elem(), fields)
		}
	}
	return nil, fmt.Errorf("no message %s", name)
}

// functions lists the functions that a "compute" request can call.
var functions map[string]verb

func init() {
	functions = map[string]verb{
		"philox": handle(func(in *struct {
			Counter [4]uint32
			Key     [2]uint32
		}) (any, error) {
			return struct{ Words [4]uint32 }{sampling.Philox(in.Counter, in.Key)}, nil
		}),
		"word": handle(func(in *struct {
			Seed, Position uint64
			Domain, Token  uint32
		}) (any, error) {
			return struct{ Word uint32 }{sampling.Word(in.Seed, in.Domain, in.Position, in.Token)}, nil
		}),
		"tables": handle(func(*struct{}) (any, error) { return sampling.TableDigests, nil }),
		"fixed":  handle(fixed),
		"choose": handle(func(in *choice) (any, error) {
			token, margin, err := sampling.Choose(in.Row, in.parameters(), in.Position)
			return struct {
				Token  uint32
				Margin uint64
			}{token, margin}, err
		}),
		"siblings": handle(func(in *choice) (any, error) {
			tokens, err := sampling.Siblings(in.Row, in.parameters(), in.Position, in.Count)
			return struct{ Tokens wire.Tokens }{tokens}, err
		}),
		"score": handle(func(in *struct{ Weight, Total uint64 }) (any, error) {
			return struct{ Score uint64 }{sampling.Score(in.Weight, in.Total)}, nil
		}),
		"tm1_name": handle(func(in *struct{ Name string }) (any, error) {
			model, err := sampling.ParseModel(in.Name)
			if err != nil {
				return nil, err
			}
			return struct{ Canonical string }{model.Name()}, nil
		}),
		"tm1_row":    handle(tm1Row),
		"tm1_stream": handle(tm1Stream),
		"tm1_offer": handle(func(in *struct{ Model string }) (any, error) {
			model, err := sampling.ParseModel(in.Model)
			if err != nil {
				return nil, err
			}
			return struct {
				VocabularySize   uint64
				VocabularyDigest []byte
				ProfileText      string
				Profile          []byte
			}{model.Vocabulary, model.VocabularyDigest(), model.ProfileText(), model.Profile()}, nil
		}),
		"vocabulary": handle(func(in *struct{ Entries [][]byte }) (any, error) {
			return struct{ Digest []byte }{sampling.VocabularyDigest(in.Entries)}, nil
		}),
		"prefix":    handle(prefix),
		"contract":  handle(contract),
		"negotiate": handle(negotiate),
		"checked": handle(func(in *struct{ Bytes []byte }) (any, error) {
			return struct{ Text string }{identity.Checked(in.Bytes)}, nil
		}),
		"node_id": handle(func(in *struct{ Spki []byte }) (any, error) {
			id, err := identity.NodeID(in.Spki)
			if err != nil {
				return nil, err
			}
			return struct {
				NodeID []byte
				Text   string
			}{id, identity.NodeIDText(id)}, nil
		}),
		"read_node_id": handle(func(in *struct{ Text string }) (any, error) {
			id, err := identity.ReadNodeID(in.Text)
			return struct{ NodeID []byte }{id}, err
		}),
		"statement": handle(func(in *statement) (any, error) {
			signed, err := identity.Statement(in.Context, in.Payload)
			return struct{ Statement []byte }{signed}, err
		}),
		"sign": handle(func(in *statement) (any, error) {
			signature, err := identity.Sign(identity.PrivateKey(in.Scalar), in.Context, in.Payload)
			return struct{ Signature []byte }{signature}, err
		}),
		"verify_signature": handle(func(in *statement) (any, error) {
			valid, err := identity.Verify(in.Spki, in.Context, in.Payload, in.Signature)
			return struct{ Valid bool }{valid}, err
		}),
		"join_token": handle(func(in *identity.Token) (any, error) {
			text, err := in.Text()
			return struct{ Text string }{text}, err
		}),
		"read_join_token": handle(func(in *struct{ Text string }) (any, error) {
			token, err := identity.ReadToken(in.Text)
			return token, err
		}),
		"check_join": handle(func(in *struct {
			SecretID, Secret []byte
			Expires, Now     uint64
			Join             wire.Join
		}) (any, error) {
			id, refusal := identity.CheckJoin(&in.Join, in.SecretID, in.Secret, in.Expires, in.Now)
			return struct{ NodeID []byte }{id}, refused(refusal)
		}),
		"check_joined": handle(func(in *struct {
			Cluster, Authority, Spki []byte
			Joined                   wire.Joined
		}) (any, error) {
			return struct{}{}, identity.CheckJoined(&in.Joined, in.Cluster, in.Authority, in.Spki)
		}),
		"read_txt": handle(func(in *struct{ Strings [][]byte }) (any, error) {
			announcement, err := identity.ReadTXT(in.Strings)
			return announcement, err
		}),
		"check_propose": handle(func(in *struct {
			Contract wire.Contract
			Features []string
			Propose  wire.Propose
		}) (any, error) {
			return struct{}{}, refused(protocol.CheckPropose(&in.Propose, in.Contract.VocabularySize, features(in.Features)))
		}),
		"drafter":       handle(drafter),
		"trie":          handle(trie),
		"verdict":       handle(verdict),
		"check_verify":  handle(checkVerify),
		"check_verdict": handle(checkVerdict),
		"state_names": handle(func(in *struct {
			Profile, Scope []byte
			Layout         string
			Tokens         wire.Tokens
		}) (any, error) {
			return struct{ Names []protocol.Digest }{
				protocol.StateNames(in.Profile, in.Layout, in.Scope, in.Tokens)}, nil
		}),
		"tm1_state": handle(func(in *struct{ Tokens wire.Tokens }) (any, error) {
			return struct{ Digests []protocol.Digest }{tm1State(in.Tokens)}, nil
		}),
		"tm1_layers": handle(func(in *struct {
			Tokens wire.Tokens
			Layer  uint32
		}) (any, error) {
			return struct{ Rows [][]byte }{tm1Layers(in.Tokens, in.Layer)}, nil
		}),
		"taker": handle(taker),
		"turn": handle(func(in *struct{ Promised, Number, N uint64 }) (any, error) {
			distance, view := protocol.Turn(in.Promised, in.Number, in.N)
			return struct{ Leader, Distance, View uint64 }{in.Promised % in.N, distance, view}, nil
		}),
		"committed": handle(func(in *struct {
			N       int
			Heights []uint64
		}) (any, error) {
			return struct {
				Majority int
				Height   uint64
			}{protocol.Majority(in.N), protocol.CommittedHeight(in.N, in.Heights)}, nil
		}),
		"adopt": handle(adopt),
		"voter": handle(voter),
	}
}

type statement struct {
	Scalar, Spki, Payload, Signature []byte
	Context                          string
}

// features converts feature names to numbers.
func features(names []string) protocol.Features {
	numbers := protocol.Features{}
	for _, name := range names {
		numbers = append(numbers, map[string]uint64{"TREES": wire.FeatureTrees, "SCORES": wire.FeatureScores}[name])
	}
	return numbers
}

func fixed(in *struct {
	Name   string
	Inputs []any
}) (any, error) {
	values := []any{}
	for _, input := range in.Inputs {
		var number uint64
		var logit float32
		var err error
		if in.Name == "F" {
			err = fill(reflect.ValueOf(&logit).Elem(), input)
		} else {
			err = fill(reflect.ValueOf(&number).Elem(), input)
		}
		if err != nil {
			return nil, err
		}
		switch in.Name {
		case "L":
			values = append(values, sampling.Log(number))
		case "G":
			values = append(values, sampling.Noise(uint32(number)))
		case "W":
			values = append(values, sampling.Weight(int64(number)))
		case "S":
			values = append(values, sampling.Factor(number))
		case "F":
			values = append(values, sampling.Fixed(logit))
		}
	}
	return struct{ Values []any }{values}, nil
}

type choice struct {
	Row                           sampling.Row
	Temperature, TopK, TopP, Seed uint64
	Position                      uint64
	Count                         int
}

func (c *choice) parameters() *wire.Sampling {
	return &wire.Sampling{Temperature: c.Temperature, TopK: c.TopK, TopP: c.TopP, Seed: c.Seed}
}

func tm1Row(in *struct {
	Model  string
	Prefix wire.Tokens
}) (any, error) {
	model, err := sampling.ParseModel(in.Model)
	if err != nil {
		return nil, err
	}
	context := sampling.EmptyContext.After(in.Prefix...)
	return struct {
		Context string
		Row     sampling.Row
	}{fmt.Sprintf("%016x", uint64(context)), model.Row(context)}, nil
}

func tm1Stream(in *struct {
	Model                         string
	Prompt                        wire.Tokens
	Temperature, TopK, TopP, Seed uint64
	Count                         int
}) (any, error) {
	model, err := sampling.ParseModel(in.Model)
	if err != nil {
		return nil, err
	}
	parameters := &wire.Sampling{Temperature: in.Temperature, TopK: in.TopK, TopP: in.TopP, Seed: in.Seed}
	context, tokens := sampling.EmptyContext.After(in.Prompt...), wire.Tokens{}
	for len(tokens) < in.Count {
		token, _, err := model.Next(context, parameters, uint64(len(in.Prompt)+len(tokens)))
		if err != nil {
			return nil, err
		}
		tokens, context = append(tokens, token), context.After(token)
	}
	return struct{ Tokens wire.Tokens }{tokens}, nil
}

func prefix(in *struct {
	Contract []byte
	Tokens   wire.Tokens
}) (any, error) {
	chain := protocol.NewPrefix(digestOf(in.Contract), in.Tokens...)
	digests := []string{}
	for i := uint64(0); i <= chain.Position(); i++ {
		digest := chain.At(i)
		digests = append(digests, hex.EncodeToString(digest[:]))
	}
	return struct{ Digests []string }{digests}, nil
}

func contract(in *struct{ Contract wire.Contract }) (any, error) {
	encoding := wire.EncodeRecord(&in.Contract)
	return struct {
		Encoding []byte
		Digest   protocol.Digest
	}{encoding, digestOf(encoding)}, nil
}

func negotiate(in *struct{ Acceptor, Dialer []byte }) (any, error) {
	var hellos [2]*wire.Hello
	for i, payload := range [][]byte{in.Acceptor, in.Dialer} {
		message, refusal := wire.Decode(wire.Frame{Type: wire.InfoOf(&wire.Hello{}).Type, Payload: payload})
		if refusal != nil {
			return nil, refusal
		}
		hellos[i] = message.(*wire.Hello)
		if refusal := protocol.CheckHello(hellos[i]); refusal != nil {
			return nil, refusal
		}
	}
	return protocol.Negotiate(hellos[0], hellos[1], in.Acceptor, in.Dialer), nil
}
