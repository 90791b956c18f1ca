// Arguments: TOKEN ROLE. Prints the node's status five times a second. The drafter counts upwards after token 2.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	"example.org/dsdp/node"
	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

func count(_ context.Context, q *node.Query) ([]sampling.Row, error) {
	if q.Tokens[0] != 2 {
		return []sampling.Row{nil}, nil
	}
	return []sampling.Row{{{Token: q.Tokens[len(q.Tokens)-1] + 1}}}, nil
}

func code(err error) string {
	for name, kind := range map[string]error{"REVOKED": node.ErrRevoked, "EXPIRED": node.ErrExpired,
		"EXPIRING": node.ErrExpiring, "REFUSED": node.ErrRefused, "UNREACHABLE": node.ErrUnreachable} {
		if errors.Is(err, kind) {
			return name
		}
	}
	return "undefined"
}

func main() {
	name := "go-" + os.Args[2]
	role := map[string]wire.Role{"client": wire.RoleClient, "drafter": wire.RoleDrafter}[os.Args[2]]
	identity, err := node.Join(name, name, os.Args[1])
	if err != nil {
		log.Fatal(code(err), err)
	}
	vocabulary, _ := node.ReadVocabulary("tokenizer.json")
	n, _ := node.Start(node.Config{Roles: []wire.Role{role}, Identity: identity, Vocabulary: vocabulary,
		Draft: "counter", DraftModel: node.ModelFunc(count), MaxContext: 100,
		OnError: func(err error) { fmt.Println("reported", code(err), err) }})
	request := node.Request{Prompt: wire.Tokens{5}, MaxTokens: 32, StopTokens: wire.Tokens{2, 1, 2},
		Sampling: node.Sampling{Temperature: 0.8}, MaxDrafters: wire.Some[uint64](0)}
	for ; ; time.Sleep(200 * time.Millisecond) {
		s := n.Status()
		var outcome node.Outcome
		if role == wire.RoleClient {
			if outcome, err = n.Generate(context.Background(), request, nil); err != nil {
				fmt.Println("failed", code(err), err)
			}
		}
		json.NewEncoder(os.Stdout).Encode(map[string]any{"leaders": append([]string{}, s.Leaders...),
			"expires": s.Expires, "problems": len(s.Problems), "tokens": outcome.Tokens})
	}
}
