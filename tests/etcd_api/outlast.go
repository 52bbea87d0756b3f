// Watches a key and renews a lease, as a user. Prints each value, and each end of a watch or of the renewals.
//
//	outlast ENDPOINTS USER PASSWORD
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	"go.etcd.io/etcd/clientv3"
)

func watch(ctx context.Context, client *clientv3.Client, name, key string) {
	for changes := range client.Watch(ctx, key, clientv3.WithCreatedNotify(), clientv3.WithProgressNotify()) {
		if changes.Err() != nil {
			fmt.Println(name, "fails:", changes.Err())
		} else if changes.Created {
			fmt.Println(name, "has begun")
		}
		for _, event := range changes.Events {
			fmt.Println(name, "sees", string(event.Kv.Value))
		}
	}
	fmt.Println(name, "has ended")
}

func main() {
	ctx := context.Background()
	client, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Split(os.Args[1], ","), Username: os.Args[2], Password: os.Args[3],
	})
	if err != nil {
		log.Fatal(err)
	}
	go watch(ctx, client, "watch", "app/key")
	go watch(ctx, client, "other watch", "other/key")
	go watch(clientv3.WithRequireLeader(ctx), client, "strict watch", "app/key")
	// The client gives a lease up when no renewal was answered for its TTL.
	lease, err := client.Grant(ctx, 120)
	if err != nil {
		log.Fatal(err)
	}
	if _, err := client.Put(ctx, "app/alive", "yes", clientv3.WithLease(lease.ID)); err != nil {
		log.Fatal(err)
	}
	renewals, err := client.KeepAlive(ctx, lease.ID)
	if err != nil {
		log.Fatal(err)
	}
	for range renewals {
		fmt.Println("renewed")
	}
	fmt.Println("lease has ended")
	select {}
}
