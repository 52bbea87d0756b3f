// Takes a lock or leads an election with etcd's client, and holds it until its input ends.
//
//	contender ENDPOINT lock|election NAME LEASE_ID
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/etcdserver/etcdserverpb"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx := context.Background()
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{os.Args[1]}})
	check(err)
	id, err := strconv.ParseInt(os.Args[4], 10, 64)
	check(err)
	leases := etcdserverpb.NewLeaseClient(client.ActiveConnection()) // only this lets a client choose the id
	_, err = leases.LeaseGrant(ctx, &etcdserverpb.LeaseGrantRequest{ID: id, TTL: 600})
	check(err)
	session, err := concurrency.NewSession(client, concurrency.WithLease(clientv3.LeaseID(id)))
	check(err)
	if os.Args[2] == "lock" {
		check(concurrency.NewMutex(session, os.Args[3]).Lock(ctx))
	} else {
		check(concurrency.NewElection(session, os.Args[3]).Campaign(ctx, "go"))
	}
	fmt.Println("holding")
	_, err = io.Copy(io.Discard, os.Stdin)
	check(err)
	check(session.Close())
}
