// Package integration replaces the in-process cluster of etcd's tests, under the names that they use.
// The members are real processes. judges/go.py runs them, and takes requests on a socket, our standard input.
package integration

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"math/rand"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"go.etcd.io/etcd/clientv3"
	election "go.etcd.io/etcd/etcdserver/api/v3election/v3electionpb"
	lock "go.etcd.io/etcd/etcdserver/api/v3lock/v3lockpb"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"google.golang.org/grpc"
)

const (
	RequestWaitTimeout = 20 * time.Second
	requestTimeout     = 60 * time.Second
	tickDuration       = 10 * time.Millisecond // some tests assume this length
	electionTicks      = 40
	ThroughProxy       = false
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

var (
	asking  sync.Mutex
	answers = bufio.NewReader(os.Stdin)
)

// ask sends a request to the judge, and returns the words of its answer.
func ask(words ...any) []string {
	asking.Lock()
	defer asking.Unlock()
	must(fmt.Fprintln(os.Stdin, words...))
	return strings.Fields(must(answers.ReadString('\n')))
}

// ---- the cluster

type ClusterConfig struct {
	Size, ClientMaxCallSendMsgSize, ClientMaxCallRecvMsgSize int
	SkipCreatingClient                                       bool
}

type ClusterV3 struct {
	Members []*member
	clients []*clientv3.Client
	cluster *ClusterV3
}

type cluster = ClusterV3

var newClusterV3NoClients = NewClusterV3

func NewClusterV3(_ testing.TB, config *ClusterConfig) *ClusterV3 {
	c := &ClusterV3{}
	c.cluster = c
	for index, address := range ask("start", config.Size) {
		m := &member{index: index, config: config, relay: must(net.Listen("tcp", "127.0.0.1:0"))}
		m.ElectionTicks = electionTicks
		go m.forwardTo(address)
		c.Members = append(c.Members, m)
		if !config.SkipCreatingClient {
			c.clients = append(c.clients, must(NewClientV3(m)))
		}
	}
	return c
}

func (c *ClusterV3) Client(i int) *clientv3.Client { return c.clients[i] }
func (c *ClusterV3) RandClient() *clientv3.Client  { return c.Client(rand.Intn(len(c.clients))) }
func (c *ClusterV3) TakeClient(i int)              { c.clients[i] = nil }
func (c *ClusterV3) WaitLeader(t testing.TB) int   { return c.waitLeader(t, c.Members) }

func (c *ClusterV3) waitLeader(_ testing.TB, members []*member) int {
	leader := must(strconv.Atoi(ask("leader")[0]))
	for i, m := range members {
		if m.index == leader {
			return i
		}
	}
	panic("the leader is none of these members")
}

// Terminate closes the clients. The judge stops the nodes, after it has checked that none has crashed.
func (c *ClusterV3) Terminate(testing.TB) {
	for _, client := range c.clients {
		if client != nil {
			client.Close()
		}
	}
}

// ---- a member

type member struct {
	ServerConfig  serverConfig
	ElectionTicks int

	index       int
	config      *ClusterConfig
	stopped     bool
	relay       net.Listener // clients connect through it, so that tests can cut their connections
	connections sync.Map
	paused      sync.Mutex
}

type serverConfig struct{}

func (serverConfig) ReqTimeout() time.Duration { return 7 * time.Second }

func (m *member) Terminate(t testing.TB)         { m.Stop(t); m.relay.Close() }
func (m *member) WaitOK(testing.TB)              { ask("leader") }
func (m *member) GRPCAddr() string               { return m.relay.Addr().String() }
func (m *member) ElectionTimeout() time.Duration { return electionTicks * tickDuration }
func (m *member) PauseConnections()              { m.paused.Lock() }
func (m *member) UnpauseConnections()            { m.paused.Unlock() }

func (m *member) Stop(testing.TB) {
	if !m.stopped {
		ask("kill", m.index)
	}
	m.stopped = true
}

func (m *member) Restart(testing.TB) error {
	ask("restart", m.index)
	m.stopped = false
	return nil
}

func (m *member) DropConnections() {
	m.connections.Range(func(connection, _ any) bool {
		connection.(net.Conn).Close()
		return true
	})
}

func (m *member) forwardTo(address string) {
	for {
		client, err := m.relay.Accept()
		if err != nil {
			return
		}
		m.paused.Lock() // waits for the end of a pause
		m.paused.Unlock()
		node, err := net.Dial("tcp", address)
		if err != nil {
			client.Close()
			continue
		}
		m.connections.Store(client, nil)
		go func() { io.Copy(client, node); client.Close() }()
		go func() { io.Copy(node, client); node.Close() }()
	}
}

// ---- clients

func NewClientV3(m *member) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:          []string{m.GRPCAddr()},
		DialTimeout:        5 * time.Second, // a test waits for it to pass
		DialOptions:        []grpc.DialOption{grpc.WithBlock()},
		MaxCallSendMsgSize: m.config.ClientMaxCallSendMsgSize,
		MaxCallRecvMsgSize: m.config.ClientMaxCallRecvMsgSize,
	})
}

// WaitClientV3 waits until the client's member answers reads.
func WaitClientV3(_ testing.TB, client clientv3.KV) {
	must(client.Get(context.Background(), "any key"))
}

type grpcAPI struct {
	KV          pb.KVClient
	Watch       pb.WatchClient
	Lease       pb.LeaseClient
	Maintenance pb.MaintenanceClient
	Lock        lock.LockClient
	Election    election.ElectionClient
}

func toGRPC(client *clientv3.Client) grpcAPI {
	connection := client.ActiveConnection()
	return grpcAPI{
		KV:          pb.NewKVClient(connection),
		Watch:       pb.NewWatchClient(connection),
		Lease:       pb.NewLeaseClient(connection),
		Maintenance: pb.NewMaintenanceClient(connection),
		Lock:        lock.NewLockClient(connection),
		Election:    election.NewElectionClient(connection),
	}
}
