// Makes single calls with etcd's Go client, for `python -m bench native`.
//
// Each line on stdin is "CALL CALLERS SECONDS", and gets a line of JSON. A call that fails or has a wrong
// answer ends the program, so no rate counts it.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/etcdserver/etcdserverpb"
	"go.etcd.io/etcd/pkg/transport"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
)

const keyCount = 1000

var (
	endpoints   = flag.String("endpoints", "", "HOST:PORT,...")
	isOwn       = flag.Bool("own", false, "use raftstate's own contract, not etcd's API")
	clientCount = flag.Int("clients", 1, "the callers are spread over this many clients")
	leaseCount  = flag.Int("leases", 1, "and over this many leases")
	timeout     = flag.Duration("timeout", 0, "of each call; 0: calls have no deadline")
	tlsFolder   = flag.String("tls", "", "the folder with the certificates")
	user        = flag.String("user", "", "with -tls; the password is in $PASSWORD")

	value = strings.Repeat("v", 256)
)

// A call returns whether its answer is the expected one.
type call func(ctx context.Context, key string) (bool, error)

func (once call) withinTimeout(key string) (bool, error) {
	if *timeout == 0 {
		return once(context.Background(), key)
	}
	ctx, cancel := context.WithTimeout(context.Background(), *timeout)
	defer cancel()
	return once(ctx, key)
}

func etcdCalls(client *clientv3.Client, lease clientv3.LeaseID) map[string]call {
	return map[string]call{
		"put": func(ctx context.Context, key string) (bool, error) {
			answer, err := client.Put(ctx, key, value)
			return err == nil && answer.Header != nil, err
		},
		"get": func(ctx context.Context, key string) (bool, error) {
			answer, err := client.Get(ctx, key)
			return err == nil && len(answer.Kvs) == 1, err
		},
		"txn": func(ctx context.Context, key string) (bool, error) {
			exists := clientv3.Compare(clientv3.ModRevision(key), ">", 0)
			answer, err := client.Txn(ctx).If(exists).Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
			return err == nil && answer.Succeeded, err
		},
		"renew": func(ctx context.Context, _ string) (bool, error) {
			answer, err := client.KeepAliveOnce(ctx, lease)
			return err == nil && answer.TTL > 0, err
		},
	}
}

// ownCalls uses the same connections. It encodes its messages by hand, so that the build needs no generator.
func ownCalls(client *clientv3.Client, lease clientv3.LeaseID) map[string]call {
	invoke := func(ctx context.Context, method, request string, expected ...protowire.Number) (bool, error) {
		var answer []byte
		err := client.ActiveConnection().Invoke(ctx, "/raftstate.v1."+method, request, &answer, grpc.ForceCodec(rawCodec{}))
		return hasField(answer, expected), err
	}
	return map[string]call{
		"put": func(ctx context.Context, key string) (bool, error) {
			return invoke(ctx, "KV/Put", field(1, key)+field(2, value), 1)
		},
		"get": func(ctx context.Context, key string) (bool, error) { return invoke(ctx, "KV/Get", field(1, key), 2) },
		"txn": func(ctx context.Context, key string) (bool, error) {
			exists := number(1, 2) + field(2, key) + number(6, 0)
			put, get := field(2, field(1, key)+field(2, value)), field(1, field(1, key))
			return invoke(ctx, "KV/Txn", field(1, field(1, exists)+field(2, put)+field(3, get)), 2, 1)
		},
		"renew": func(ctx context.Context, _ string) (bool, error) {
			return invoke(ctx, "Lease/Renew", number(1, uint64(lease)), 3)
		},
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
func measure(byLease []map[string]call, name string, callers int, seconds float64, least int64) map[string]float64 {
	var count atomic.Int64
	var running sync.WaitGroup
	var lock sync.Mutex
	var timesMs []float64
	began := time.Now()
	running.Add(callers)
	for i := 0; i < callers; i++ {
		once := byLease[i%len(byLease)][name]
		go func() {
			defer running.Done()
			for n := count.Add(1); n <= least || time.Since(began).Seconds() < seconds; n = count.Add(1) {
				sent := time.Now()
				isRight, err := once.withinTimeout(fmt.Sprint("k/", n%keyCount))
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

// metadata is sent with each call.
type metadata map[string]string

func (metadata) RequireTransportSecurity() bool { return true }
func (fields metadata) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return fields, nil
}

// logIn returns the user's token. If etcd's client had the password, it would connect and log in again for
// each stream, and renewals would measure only that.
func logIn(config clientv3.Config) metadata {
	client, err := clientv3.New(config)
	exitOn(err)
	defer client.Close()
	request := &etcdserverpb.AuthenticateRequest{Name: *user, Password: os.Getenv("PASSWORD")}
	answer, err := etcdserverpb.NewAuthClient(client.ActiveConnection()).Authenticate(context.Background(), request)
	exitOn(err)
	if *isOwn {
		return metadata{"authorization": "Bearer " + answer.Token}
	}
	return metadata{"token": answer.Token}
}

// connect returns a client, which has a connection to each node.
func connect() *clientv3.Client {
	config := clientv3.Config{Endpoints: strings.Split(*endpoints, ",")}
	if *tlsFolder != "" {
		files := transport.TLSInfo{TrustedCAFile: *tlsFolder + "/ca.crt", CertFile: *tlsFolder + "/tls.crt", KeyFile: *tlsFolder + "/tls.key"}
		var err error
		config.TLS, err = files.ClientConfig()
		exitOn(err)
		config.DialOptions = []grpc.DialOption{grpc.WithPerRPCCredentials(logIn(config))}
	}
	client, err := clientv3.New(config)
	exitOn(err)
	return client
}

// grantLeases returns the calls for each lease. The leases are spread over the clients.
func grantLeases() []map[string]call {
	clients := make([]*clientv3.Client, *clientCount)
	for i := range clients {
		clients[i] = connect()
	}
	calls := make([]map[string]call, *leaseCount)
	var granting sync.WaitGroup
	granting.Add(len(calls))
	for i := range calls {
		go func(i int) {
			defer granting.Done()
			client := clients[i%len(clients)]
			lease, err := client.Grant(context.Background(), 86400)
			exitOn(err)
			if *isOwn {
				calls[i] = ownCalls(client, lease.ID)
			} else {
				calls[i] = etcdCalls(client, lease.ID)
			}
		}(i)
	}
	granting.Wait()
	return calls
}

func main() {
	flag.Parse()
	calls := grantLeases()
	measure(calls, "put", 64, 0, keyCount)
	for {
		var name string
		var callers int
		var seconds float64
		if _, err := fmt.Scanln(&name, &callers, &seconds); err != nil {
			return
		}
		exitOn(json.NewEncoder(os.Stdout).Encode(measure(calls, name, callers, seconds, 1)))
	}
}
