// Measures the CPU time that a cluster's members spend on one operation of etcd's Go client.
//
// It prints the milliseconds per operation, summed over the processes in -pids.
package main

import (
	"context"
	"flag"
	"fmt"
	"io/ioutil"
	"log"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
)

const pageKeys = 500

var (
	op       = flag.String("op", "put", "fill, put, get, swap, list or page")
	endpoint = flag.String("endpoint", "", "the leader")
	pids     = flag.String("pids", "", "comma separated")
	prefix   = flag.String("prefix", "/keys/", "of all keys")
	keys     = flag.Int("keys", 1000, "how many keys are used")
	size     = flag.Int("value-bytes", 256, "size of a value")
	inFlight = flag.Int("in-flight", 1, "workers, each with one request in flight")
	idle     = flag.Int("idle-watches", 0, "watches of other prefixes")
	watched  = flag.Bool("watched", false, "also watch the prefix")
	duration = flag.Duration("duration", 4*time.Second, "how long")
	ctx      = context.Background()
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func key(number int) string { return fmt.Sprintf("%s%08d", *prefix, number) }

// cpuMs sums utime and stime, which /proc gives in hundredths of a second.
func cpuMs() (total int) {
	for _, pid := range strings.Split(*pids, ",") {
		text, err := ioutil.ReadFile("/proc/" + pid + "/stat")
		check(err)
		fields := strings.Fields(string(text[strings.LastIndex(string(text), ")")+1:]))
		for _, field := range fields[11:13] {
			ticks, _ := strconv.Atoi(field)
			total += 10 * ticks
		}
	}
	return total
}

func watch(client *clientv3.Client, prefix string) {
	events := client.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	<-events
	go func() {
		for response := range events {
			check(response.Err())
		}
	}()
}

// list reads all keys in pages at one revision, as Kubernetes does.
func list(client *clientv3.Client) {
	from, revision := *prefix, int64(0)
	for more := true; more; {
		page, err := client.Get(ctx, from, clientv3.WithRange(key(*keys)), clientv3.WithLimit(pageKeys), clientv3.WithRev(revision))
		check(err)
		if revision == 0 {
			revision = page.Header.Revision
		}
		from, more = string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", page.More
	}
}

func main() {
	flag.Parse()
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{*endpoint}, DialTimeout: 5 * time.Second})
	check(err)
	value := strings.Repeat("v", *size)
	if *op == "fill" {
		for first := 0; first < *keys; first += 100 {
			var puts []clientv3.Op
			for number := first; number < first+100; number++ {
				puts = append(puts, clientv3.OpPut(key(number), value))
			}
			_, err := client.Txn(ctx).Then(puts...).Commit()
			check(err)
		}
		fmt.Println(0)
		return
	}
	for number := 0; number < *idle; number++ {
		watch(client, fmt.Sprintf("/idle/%d/", number))
	}
	if *watched {
		watch(client, *prefix)
	}
	latest, err := client.Put(ctx, key(0), value)
	check(err)
	var count int64
	var group sync.WaitGroup
	before, stop := cpuMs(), time.Now().Add(*duration)
	for worker := 0; worker < *inFlight; worker++ {
		group.Add(1)
		go func() {
			defer group.Done()
			for time.Now().Before(stop) {
				var err error
				number := int(atomic.AddInt64(&count, 1)) * 7919 % *keys
				switch name := key(number); *op {
				case "put":
					_, err = client.Put(ctx, name, value)
				case "get":
					_, err = client.Get(ctx, name)
				case "swap":
					exists := clientv3.Compare(clientv3.ModRevision(name), ">", 0)
					_, err = client.Txn(ctx).If(exists).Then(clientv3.OpPut(name, value)).Else(clientv3.OpGet(name)).Commit()
				case "list":
					list(client)
				case "page": // The range ends with the page, so that there is little to count.
					_, err = client.Get(ctx, name, clientv3.WithRange(key(number+pageKeys)), clientv3.WithRev(latest.Header.Revision-1))
				}
				check(err)
			}
		}()
	}
	group.Wait()
	fmt.Println(float64(cpuMs()-before) / float64(count))
}
