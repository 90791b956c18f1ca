// Arguments: TOKEN LEADER. Runs sessions as a client and a drafter, and prints its memory after each 2,000.
// Without LEADER, it is that leader and its verifier, and prints its address.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"example.org/dsdp/node"
	"example.org/dsdp/sampling"
	"example.org/dsdp/wire"
)

var drafted, waiting atomic.Int64

func predict(ctx context.Context, q *node.Query) ([]sampling.Row, error) {
	if q.Cached > 0 {
		waiting.Add(1)
		defer waiting.Add(-1)
		<-ctx.Done()
	} else if drafted.Add(1)%5 == 0 {
		return nil, errors.New("a broken model")
	}
	return []sampling.Row{{{Token: 7}}}, nil
}

func target(_ context.Context, q *node.Query) (rows []sampling.Row, err error) {
	time.Sleep(time.Millisecond)
	for len(rows) <= len(q.Drafts) {
		rows = append(rows, sampling.Row{{Token: 7}})
	}
	return rows, nil
}

func run(n *node.Node, done func()) {
	defer done()
	for i := 0; i < 250; i++ {
		ctx, cancel := context.WithCancel(context.Background())
		request := node.Request{Prompt: make(wire.Tokens, 16), MaxTokens: uint64(i % 3)}
		_, err := n.Generate(ctx, request, func(wire.Tokens) {
			if request.MaxTokens == 0 {
				cancel()
			}
		})
		if err != nil && err != context.Canceled {
			panic(err)
		}
		cancel()
	}
}

func main() {
	c := node.Config{Peers: os.Args[2:], Draft: "stuck", DraftModel: node.ModelFunc(predict),
		Target: "sevens", TargetModel: node.ModelFunc(target), OnError: func(error) {}}
	c.Identity, _ = node.Join(fmt.Sprint(os.Getpid()), "go", os.Args[1])
	c.Vocabulary, _ = node.ReadVocabulary("tokenizer.json")
	if len(c.Peers) == 0 {
		c.Roles, c.Listen = []wire.Role{wire.RoleLeader, wire.RoleVerifier}, true
		n, _ := node.Start(c)
		fmt.Println(n.Address())
		select {}
	}
	c.Roles = []wire.Role{wire.RoleClient, wire.RoleDrafter}
	n, _ := node.Start(c)
	for drafted.Load() < 10000 {
		var group sync.WaitGroup
		for i := 0; i < 8; i++ {
			group.Add(1)
			go run(n, group.Done)
		}
		for group.Wait(); waiting.Load() > 0; {
			time.Sleep(10 * time.Millisecond)
		}
		runtime.GC()
		var memory runtime.MemStats
		runtime.ReadMemStats(&memory)
		fmt.Println(memory.HeapAlloc)
	}
	n.Stop(0)
}
