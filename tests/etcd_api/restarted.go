// Writes and watches until its input ends. Then it compares the store with the answers, and prints counts as JSON.
//
//	restarted ENDPOINTS
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const (
	writers        = 32
	lastingWatches = 16
	briefWatches   = 16 // each is replaced after a few events
	briefEventsMax = 8
	writePause     = 25 * time.Millisecond
	tickPause      = 50 * time.Millisecond
	timeout        = 60 * time.Second
	clock          = "clock" // the watched key; its versions show a missed or repeated event
	lastTick       = "last"
)

var (
	client *clientv3.Client
	mutex  sync.Mutex
	counts = map[string]map[string]int{}
)

func count(what, detail string) {
	mutex.Lock()
	defer mutex.Unlock()
	if counts[what] == nil {
		counts[what] = map[string]int{}
	}
	counts[what][detail]++
}

func put(key, value string) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	_, err := client.Put(ctx, key, value)
	return err
}

// write puts new keys until `running` ends, and returns the error of each.
func write(running context.Context, prefix string) map[string]error {
	answers := map[string]error{}
	for running.Err() == nil {
		key := fmt.Sprint(prefix, len(answers))
		answers[key] = put(key, "x")
		time.Sleep(writePause)
	}
	return answers
}

func compare(prefix string, answers map[string]error) {
	found, err := client.Get(context.Background(), prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		log.Fatal(err)
	}
	versions := map[string]int64{}
	for _, pair := range found.Kvs {
		versions[string(pair.Key)] = pair.Version
	}
	for key, err := range answers {
		count("puts", "")
		switch {
		case versions[key] > 1:
			count("wrong puts", "stored twice")
		case err == nil && versions[key] == 0:
			count("wrong puts", "acknowledged and lost")
		}
		if err != nil {
			count("failed puts", err.Error())
			if versions[key] > 0 {
				count("failed puts that are stored", err.Error())
			}
		}
	}
}

// A position is the last event that a watcher has got.
type position struct {
	revision, version int64
	isLast            bool
}

// watch follows the clock on a new stream, for this many events. With 0, it follows it to the last one.
func watch(waiting context.Context, at *position, events int) {
	watcher := clientv3.NewWatcher(client)
	defer watcher.Close()
	count("watches", "")
	reason := "its channel was closed"
	for changes := range watcher.Watch(waiting, clock, clientv3.WithRev(at.revision+1)) {
		if changes.Err() != nil {
			reason = changes.Err().Error()
		}
		for _, event := range changes.Events {
			if event.Kv.Version != at.version+1 {
				count("wrong events", "missed or repeated")
			}
			*at = position{event.Kv.ModRevision, event.Kv.Version, string(event.Kv.Value) == lastTick}
			if events--; events == 0 || at.isLast {
				return
			}
		}
	}
	if waiting.Err() != nil {
		reason = "it never got the last event"
	}
	count("watches that ended for good", reason)
}

func spawn(group *sync.WaitGroup, times int, work func(number int)) {
	group.Add(times)
	for number := 0; number < times; number++ {
		go func(number int) {
			defer group.Done()
			work(number)
		}(number)
	}
}

func main() {
	var err error
	if client, err = clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")}); err != nil {
		log.Fatal(err)
	}
	running, stop := context.WithCancel(context.Background())
	waiting, giveUp := context.WithCancel(context.Background())
	var group sync.WaitGroup
	spawn(&group, writers, func(number int) {
		prefix := fmt.Sprintf("writer/%d/", number)
		compare(prefix, write(running, prefix))
	})
	spawn(&group, lastingWatches+briefWatches, func(number int) {
		for at := (position{}); !at.isLast && waiting.Err() == nil; {
			if number < lastingWatches {
				watch(waiting, &at, 0)
			} else {
				watch(waiting, &at, 1+rand.Intn(briefEventsMax))
			}
		}
	})
	spawn(&group, 1, func(int) {
		for ; running.Err() == nil; time.Sleep(tickPause) {
			if err := put(clock, "tick"); err != nil {
				log.Print("a tick has failed: ", err)
			}
		}
		if err := put(clock, lastTick); err != nil {
			log.Fatal(err)
		}
		time.AfterFunc(timeout, giveUp)
	})
	fmt.Println("running")
	if _, err := io.Copy(io.Discard, os.Stdin); err != nil {
		log.Fatal(err)
	}
	stop()
	group.Wait()
	text, err := json.Marshal(counts)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("counts:", string(text))
}
