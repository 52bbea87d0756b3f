// Makes single calls with etcd's Go client, for `python -m bench native`.
//
//	load etcd|own HOST:PORT,...
//
// The first argument names the contract. Each line on stdin is "CALL CALLERS SECONDS", and gets a line of
// JSON. A call that fails or has a wrong answer ends the program, so no rate counts it.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
)

const keyCount = 1000

var (
	ctx   = context.Background()
	value = strings.Repeat("v", 256)
)

// A call returns whether its answer is the expected one.
type call func(key string) (bool, error)

func etcdCalls(client *clientv3.Client, lease clientv3.LeaseID) map[string]call {
	return map[string]call{
		"put": func(key string) (bool, error) {
			answer, err := client.Put(ctx, key, value)
			return err == nil && answer.Header != nil, err
		},
		"get": func(key string) (bool, error) {
			answer, err := client.Get(ctx, key)
			return err == nil && len(answer.Kvs) == 1, err
		},
		"txn": func(key string) (bool, error) {
			exists := clientv3.Compare(clientv3.ModRevision(key), ">", 0)
			answer, err := client.Txn(ctx).If(exists).Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
			return err == nil && answer.Succeeded, err
		},
		"renew": func(string) (bool, error) {
			answer, err := client.KeepAliveOnce(ctx, lease)
			return err == nil && answer.TTL > 0, err
		},
	}
}

// ownCalls uses the same connections. It encodes its messages by hand, so that the build needs no generator.
func ownCalls(client *clientv3.Client, lease clientv3.LeaseID) map[string]call {
	invoke := func(method, request string, expected ...protowire.Number) (bool, error) {
		var answer []byte
		err := client.ActiveConnection().Invoke(ctx, "/raftstate.v1."+method, request, &answer, grpc.ForceCodec(rawCodec{}))
		return hasField(answer, expected), err
	}
	return map[string]call{
		"put": func(key string) (bool, error) { return invoke("KV/Put", field(1, key)+field(2, value), 1) },
		"get": func(key string) (bool, error) { return invoke("KV/Get", field(1, key), 2) },
		"txn": func(key string) (bool, error) {
			exists := number(1, 2) + field(2, key) + number(6, 0)
			put, get := field(2, field(1, key)+field(2, value)), field(1, field(1, key))
			return invoke("KV/Txn", field(1, field(1, exists)+field(2, put)+field(3, get)), 2, 1)
		},
		"renew": func(string) (bool, error) { return invoke("Lease/Renew", number(1, uint64(lease)), 3) },
	}
}

func field(tag protowire.Number, content string) string {
	return string(protowire.AppendString(protowire.AppendTag(nil, tag, protowire.BytesType), content))
}

func number(tag protowire.Number, content uint64) string {
	return string(protowire.AppendVarint(protowire.AppendTag(nil, tag, protowire.VarintType), content))
}

// hasField returns whether a message has a field at this path.
func hasField(message []byte, path []protowire.Number) bool {
	for len(path) > 0 {
		tag, _, size := protowire.ConsumeField(message)
		if size < 0 {
			return false
		}
		if tag == path[0] {
			message, _ = protowire.ConsumeBytes(message[protowire.SizeTag(tag):])
			path = path[1:]
		} else {
			message = message[size:]
		}
	}
	return true
}

type rawCodec struct{}

func (rawCodec) Name() string                        { return "proto" }
func (rawCodec) Marshal(request any) ([]byte, error) { return []byte(request.(string)), nil }
func (rawCodec) Unmarshal(raw []byte, answer any) error {
	*answer.(*[]byte) = raw
	return nil
}

func exitOn(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// measure lets each caller make one call after another, for this long and at least `least` in all.
func measure(once call, callers int, seconds float64, least int64) map[string]float64 {
	var count atomic.Int64
	var running sync.WaitGroup
	var lock sync.Mutex
	var timesMs []float64
	began := time.Now()
	running.Add(callers)
	for i := 0; i < callers; i++ {
		go func() {
			defer running.Done()
			for n := count.Add(1); n <= least || time.Since(began).Seconds() < seconds; n = count.Add(1) {
				sent := time.Now()
				isRight, err := once(fmt.Sprint("k/", n%keyCount))
				tookMs := time.Since(sent).Seconds() * 1e3
				if err == nil && !isRight {
					err = errors.New("a call got a wrong answer")
				}
				exitOn(err)
				lock.Lock()
				timesMs = append(timesMs, tookMs)
				lock.Unlock()
			}
		}()
	}
	running.Wait()
	tookS, calls := time.Since(began).Seconds(), len(timesMs)
	sort.Float64s(timesMs)
	return map[string]float64{
		"calls":     float64(calls),
		"ops_per_s": float64(calls) / tookS,
		"p50_ms":    timesMs[calls/2],
		"p99_ms":    timesMs[calls*99/100],
	}
}

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[2], ",")})
	exitOn(err)
	lease, err := client.Grant(ctx, 86400)
	exitOn(err)
	calls := etcdCalls(client, lease.ID)
	if os.Args[1] == "own" {
		calls = ownCalls(client, lease.ID)
	}
	measure(calls["put"], 64, 0, keyCount)
	for {
		var name string
		var callers int
		var seconds float64
		if _, err := fmt.Scanln(&name, &callers, &seconds); err != nil {
			return
		}
		exitOn(json.NewEncoder(os.Stdout).Encode(measure(calls[name], callers, seconds, 1)))
	}
}
