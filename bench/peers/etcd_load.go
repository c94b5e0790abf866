// A closed-loop load generator for etcd, on its native Go client.
//
// N workers each keep one request in flight over at most `-connections`. One JSON object on stdout says
// what came of it. `-op failover` instead writes every 5 ms, moves to the next endpoint when a write fails,
// and prints the largest gap between two acknowledgements. `-op watch` writes to the first endpoint, watches at
// the second, and measures from the start of each write to its event. `-op flood` puts like a client of
// bench/harness/flood.py: it starts when stdin is closed, and prints the count of each outcome.
// `-op range` reads 100 keys at a time. `-op fanout` repeats a put that 1,000 watches must all receive.
//
// With `-count`, it instead does a fixed amount of work under `-prefix`, and checks the results: see `counted`.
package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand"
	"os"
	"sort"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/clientv3/namespace"
	"go.etcd.io/etcd/pkg/logutil"
	"go.uber.org/zap"
)

const (
	teamPrefix      = "/lab/" // as in harness/team.py
	maxConnections  = 8
	rangeKeys       = 100
	fanoutWatches   = 1000
	requestTimeout  = 10 * time.Second
	failoverTimeout = 200 * time.Millisecond
)

var (
	keys        = 1000
	connections = maxConnections
	login       = ""
)

func key(number int) string { return fmt.Sprintf("key-%012d", number) }

func open(endpoint string) *clientv3.Client {
	config := clientv3.Config{Endpoints: []string{endpoint}, DialTimeout: 2 * time.Second}
	config.Username, config.Password, _ = strings.Cut(login, ":")
	if strings.HasPrefix(endpoint, "https:") {
		config.TLS = &tls.Config{InsecureSkipVerify: true} // The benchmark's own cluster, on loopback.
	}
	client, err := clientv3.New(config)
	if err != nil {
		log.Fatal(err)
	}
	if login != "" {
		client.KV = namespace.NewKV(client.KV, teamPrefix)
		client.Watcher = namespace.NewWatcher(client.Watcher, teamPrefix)
	}
	return client
}

func put(client *clientv3.Client, key, value string, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	_, err := client.Put(ctx, key, value)
	return err
}

func get(client *clientv3.Client, key string) error {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	_, err := client.Get(ctx, key) // linearizable is etcd's default
	return err
}

func getRange(client *clientv3.Client, first int) error {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	found, err := client.Get(ctx, key(first), clientv3.WithRange(key(first+rangeKeys)))
	if err == nil && len(found.Kvs) != rangeKeys {
		log.Fatalf("the range from %s has %d keys", key(first), len(found.Kvs))
	}
	return err
}

// choices expands a mix such as get:95,put:5 to one name for each share. It is empty for any other operation.
func choices(mix string) (names []string) {
	for _, part := range strings.Split(mix, ",") {
		name, text, _ := strings.Cut(part, ":")
		share, _ := strconv.Atoi(text)
		for ; share > 0; share-- {
			names = append(names, name)
		}
	}
	return names
}

// mixed runs one operation of a mix on a random key of those that fill has written.
func mixed(client *clientv3.Client, op, value string) error {
	name := "fill-" + key(rand.Intn(keys))
	switch op {
	case "get":
		return get(client, name)
	case "put":
		return put(client, name, value, requestTimeout)
	}
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	if op == "list" {
		listed, err := client.Get(ctx, name[:len(name)-1], clientv3.WithPrefix())
		if err == nil && len(listed.Kvs) != 10 {
			log.Fatalf("the listing around %s is incomplete", name)
		}
		return err
	}
	found, err := client.Get(ctx, name)
	if err != nil {
		return err
	}
	unchanged := clientv3.Compare(clientv3.Version(name), "=", found.Kvs[0].Version)
	_, err = client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(name, value)).Commit()
	return err
}

// one worker's requests: the latencies of the good ones in ns, and how many failed
type tally struct {
	latencies []int64
	ends      []time.Time
	errors    int
}

type load struct {
	op       string
	mix      []string
	inFlight int
	fill     int
	value    string
	stop     time.Time
}

// request sends the worker's next request; more is false when the worker is done.
func (l load) request(client *clientv3.Client, worker, turn int) (more bool, err error) {
	if l.op == "fill" {
		number := worker + turn*l.inFlight
		if number >= l.fill {
			return false, nil
		}
		return true, put(client, "fill-"+key(number), l.value, requestTimeout)
	}
	if time.Now().After(l.stop) {
		return false, nil
	}
	if len(l.mix) > 0 {
		return true, mixed(client, l.mix[rand.Intn(len(l.mix))], l.value)
	}
	if l.op == "range" {
		return true, getRange(client, (worker*7919+turn*104729)%(keys-rangeKeys))
	}
	name := key((worker*7919 + turn*104729) % keys)
	if l.op == "get" {
		return true, get(client, name)
	}
	return true, put(client, name, l.value, requestTimeout)
}

func (l load) work(client *clientv3.Client, worker int) (t tally) {
	for turn := 0; ; turn++ {
		began := time.Now()
		more, err := l.request(client, worker, turn)
		if !more {
			return t
		}
		if err != nil {
			t.errors++
			continue
		}
		t.latencies = append(t.latencies, time.Since(began).Nanoseconds())
		t.ends = append(t.ends, time.Now())
	}
}

// worstRate returns the requests per second in the slowest two consecutive seconds.
func worstRate(tallies []tally, began time.Time, elapsed time.Duration) int {
	counts := make([]int, elapsed/time.Second)
	for _, t := range tallies {
		for _, end := range t.ends {
			if second := int(end.Sub(began) / time.Second); second < len(counts) {
				counts[second]++
			}
		}
	}
	worst := 0
	for second := 1; second < len(counts); second++ {
		if rate := (counts[second-1] + counts[second]) / 2; second == 1 || rate < worst {
			worst = rate
		}
	}
	return worst
}

func percentile(sorted []int64, fraction float64) float64 {
	if len(sorted) == 0 {
		return 0
	}
	return float64(sorted[int(fraction*float64(len(sorted)-1))]) / 1e6
}

func report(tallies []tally, began time.Time) {
	elapsed := time.Since(began)
	var all []int64
	errors := 0
	for _, t := range tallies {
		all = append(all, t.latencies...)
		errors += t.errors
	}
	sort.Slice(all, func(i, j int) bool { return all[i] < all[j] })
	json.NewEncoder(os.Stdout).Encode(map[string]interface{}{
		"ops_per_s":   float64(len(all)) / elapsed.Seconds(),
		"p50_ms":      percentile(all, 0.50),
		"p99_ms":      percentile(all, 0.99),
		"errors":      errors,
		"worst_per_s": worstRate(tallies, began, elapsed),
	})
}

// writeKeys writes the keys that get and range read, 100 in each transaction.
func writeKeys(client *clientv3.Client, value string) {
	for first := 0; first < keys; first += 100 {
		var puts []clientv3.Op
		for number := first; number < first+100 && number < keys; number++ {
			puts = append(puts, clientv3.OpPut(key(number), value))
		}
		ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
		_, err := client.Txn(ctx).Then(puts...).Commit()
		cancel()
		if err != nil {
			log.Fatal(err)
		}
	}
}

func closedLoop(l load, endpoint string, duration time.Duration) {
	if connections > l.inFlight {
		connections = l.inFlight
	}
	clients := make([]*clientv3.Client, connections)
	for i := range clients {
		clients[i] = open(endpoint)
		if err := put(clients[i], key(0), l.value, requestTimeout); err != nil {
			log.Fatal(err)
		}
	}
	if l.op == "get" || l.op == "range" {
		writeKeys(clients[0], l.value)
	}
	tallies := make([]tally, l.inFlight)
	began := time.Now()
	l.stop = began.Add(duration)
	var group sync.WaitGroup
	for worker := range tallies {
		group.Add(1)
		go func(worker int) {
			defer group.Done()
			tallies[worker] = l.work(clients[worker%connections], worker)
		}(worker)
	}
	group.Wait()
	report(tallies, began)
}

// outcome names the result of a put with raftos's error code, where there is one.
func outcome(err error) string {
	if err == nil {
		return "ok"
	}
	for text, code := range map[string]string{
		"too many requests":       "limit_reached",
		"no connection available": "unavailable",
		"no leader":               "no_quorum",
		"space exceeded":          "no_space",
	} {
		if strings.Contains(err.Error(), text) {
			return code
		}
	}
	return "outcome_unknown"
}

func flood(endpoint, value string, inFlight int, duration time.Duration) {
	logutil.DefaultZapLoggerConfig.Level.SetLevel(zap.ErrorLevel) // It logs each failed call as a warning.
	var clients [maxConnections]*clientv3.Client
	for i := range clients {
		clients[i] = open(endpoint)
	}
	fmt.Println("ready")
	io.Copy(io.Discard, os.Stdin)
	stop, outcomes := time.Now().Add(duration), map[string]int{}
	var lock sync.Mutex
	var group sync.WaitGroup
	for worker := 0; worker < inFlight; worker++ {
		group.Add(1)
		go func(worker int) {
			defer group.Done()
			for time.Now().Before(stop) {
				code := outcome(put(clients[worker%maxConnections], key(worker%keys), value, requestTimeout))
				lock.Lock()
				outcomes[code]++
				lock.Unlock()
			}
		}(worker)
	}
	group.Wait()
	json.NewEncoder(os.Stdout).Encode(outcomes)
}

func failover(endpoints []string, value string, duration time.Duration) {
	clients := make([]*clientv3.Client, len(endpoints))
	for i, endpoint := range endpoints {
		clients[i] = open(endpoint)
		if err := put(clients[i], key(0), value, requestTimeout); err != nil {
			log.Fatal(err)
		}
	}
	fmt.Println("ready")
	current, last, gap := 0, time.Now(), time.Duration(0)
	stop := last.Add(duration)
	for range time.Tick(5 * time.Millisecond) {
		if time.Now().After(stop) {
			break
		}
		if put(clients[current], key(0), value, failoverTimeout) != nil {
			current = (current + 1) % len(clients)
			continue
		}
		if now := time.Now(); now.Sub(last) > gap {
			gap = now.Sub(last)
		}
		last = time.Now()
	}
	json.NewEncoder(os.Stdout).Encode(map[string]float64{"gap_ms": float64(gap.Microseconds()) / 1e3})
}

func watch(endpoints []string, value string, duration time.Duration) {
	writer, watcher := open(endpoints[0]), open(endpoints[1])
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(context.Background()))
	defer cancel()
	first, err := writer.Put(ctx, key(0), value)
	if err != nil {
		log.Fatal(err)
	}
	// The follower may not have applied the first write yet, so "from now on" would still include it.
	next := clientv3.WithRev(first.Header.Revision + 1)
	events := watcher.Watch(ctx, "key-", clientv3.WithPrefix(), clientv3.WithCreatedNotify(), next)
	<-events
	var t tally
	began := time.Now()
	for turn := 0; time.Since(began) < duration; turn++ {
		start := time.Now()
		acknowledged := make(chan error, 1)
		go func() { acknowledged <- put(writer, key(turn*104729%keys), value, requestTimeout) }()
		if answer := <-events; len(answer.Events) != 1 || answer.Err() != nil {
			log.Fatalf("one write gave %d events: %v", len(answer.Events), answer.Err())
		}
		t.latencies = append(t.latencies, time.Since(start).Nanoseconds())
		if err := <-acknowledged; err != nil {
			t.errors++
		}
	}
	report([]tally{t}, began)
}

// fanout measures from the start of each put until all watches of one client have its event.
func fanout(endpoint, value string, duration time.Duration) {
	writer, watcher := open(endpoint), open(endpoint)
	var pending sync.WaitGroup
	for number := 0; number < fanoutWatches; number++ {
		events := watcher.Watch(context.Background(), "fanout/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		<-events
		go func() {
			for response := range events {
				if response.Err() != nil {
					log.Fatal(response.Err())
				}
				pending.Add(-len(response.Events))
			}
		}()
	}
	var t tally
	began := time.Now()
	for time.Since(began) < duration {
		start := time.Now()
		pending.Add(fanoutWatches)
		if err := put(writer, "fanout/key", value, requestTimeout); err != nil {
			log.Fatal(err)
		}
		pending.Wait()
		t.latencies = append(t.latencies, time.Since(start).Nanoseconds())
	}
	report([]tally{t}, began)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func expect(what string, found, wanted int) {
	if found != wanted {
		log.Fatalf("%s: found %d, expected %d", what, found, wanted)
	}
}

// A batch is a fixed number of operations on the keys under one unused prefix.
type batch struct {
	client          *clientv3.Client
	prefix, value   string
	count, inFlight int
}

// A step is the operation of one worker, given its number in the batch.
type step func(worker, number int)

// store writes 100 keys in one transaction, or fewer if the last is before end.
func (b batch) store(first, end int) (revision int64) {
	var puts []clientv3.Op
	for number := first; number < first+100 && number < end; number++ {
		puts = append(puts, clientv3.OpPut(b.prefix+key(number), b.value))
	}
	done, err := b.client.Txn(context.Background()).Then(puts...).Commit()
	check(err)
	return done.Header.Revision
}

func (b batch) storeAll(count int) (firstRevision int64) {
	firstRevision = b.store(0, count)
	for first := 100; first < count; first += 100 {
		b.store(first, count)
	}
	return firstRevision
}

// writes returns the step of an operation that writes, and the number of keys that the batch must leave.
func (b batch) writes(op string) (step, int) {
	ctx := context.Background()
	switch op {
	case "put":
		return func(_, number int) { check(put(b.client, b.prefix+key(number), b.value, requestTimeout)) }, b.count
	case "load":
		return func(_, number int) {
			if number%100 == 0 {
				b.store(number, b.count)
			}
		}, b.count
	case "txn":
		return func(_, number int) {
			name := b.prefix + key(number)
			absent := clientv3.Compare(clientv3.Version(name), "=", 0)
			_, err := b.client.Txn(ctx).If(absent).Then(clientv3.OpPut(name, b.value)).Commit()
			check(err)
		}, b.count
	case "lease":
		return func(_, number int) {
			lease, err := b.client.Grant(ctx, 60)
			check(err)
			_, err = b.client.Put(ctx, b.prefix+key(number), b.value, clientv3.WithLease(lease.ID))
			check(err)
			_, err = b.client.Revoke(ctx, lease.ID)
			check(err)
		}, 0
	case "lock":
		return b.lock(), 0
	}
	return b.reads(op)
}

func (b batch) lock() step {
	var mutexes []*concurrency.Mutex
	for len(mutexes) < b.inFlight {
		session, err := concurrency.NewSession(b.client)
		check(err)
		mutexes = append(mutexes, concurrency.NewMutex(session, b.prefix+"lock"))
	}
	var holders int32
	return func(worker, _ int) {
		check(mutexes[worker].Lock(context.Background()))
		expect("holders", int(atomic.AddInt32(&holders, 1)), 1)
		time.Sleep(time.Microsecond) // A second holder gets its turn.
		atomic.AddInt32(&holders, -1)
		check(mutexes[worker].Unlock(context.Background()))
	}
}

// reads is like writes, for the operations whose size is `-keys`: stored keys, or watches for fanout.
func (b batch) reads(op string) (step, int) {
	ctx := context.Background()
	if op == "fanout" {
		return b.fanout(), b.count
	}
	revision := b.storeAll(keys)
	switch op {
	case "get":
		return func(_, number int) {
			found, err := b.client.Get(ctx, b.prefix+key(number%keys))
			check(err)
			expect("bytes", len(found.Kvs[0].Value), len(b.value))
		}, keys
	case "range":
		return func(_, _ int) {
			found, err := b.client.Get(ctx, b.prefix, clientv3.WithPrefix())
			check(err)
			expect("keys", len(found.Kvs), keys)
		}, keys
	case "catchup":
		return func(_, _ int) {
			receive(b.client.Watch(ctx, b.prefix, clientv3.WithPrefix(), clientv3.WithRev(revision)), keys)
		}, keys
	}
	log.Fatalf("-count does not work with -op %s", op)
	return nil, 0
}

func receive(events clientv3.WatchChan, wanted int) {
	received := 0
	for received < wanted {
		response := <-events
		check(response.Err())
		received += len(response.Events)
	}
	expect("events", received, wanted)
}

func (b batch) fanout() step {
	var watches []clientv3.WatchChan
	for len(watches) < keys {
		events := b.client.Watch(context.Background(), b.prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		<-events
		watches = append(watches, events)
	}
	return func(_, number int) {
		check(put(b.client, b.prefix+key(number), b.value, requestTimeout))
		for _, events := range watches {
			receive(events, 1)
		}
	}
}

// counted prepares a batch, prints "ready", runs it when stdin is closed, and prints "done".
// The caller times the part between the two lines. A wrong result ends the program with an error.
func counted(b batch, op string) {
	check(put(b.client, "warm", "", requestTimeout))
	run, keysLeft := b.writes(op)
	fmt.Println("ready")
	io.Copy(io.Discard, os.Stdin)
	var group sync.WaitGroup
	for worker := 0; worker < b.inFlight; worker++ {
		group.Add(1)
		go func(worker int) {
			defer group.Done()
			for number := worker; number < b.count; number += b.inFlight {
				run(worker, number)
			}
		}(worker)
	}
	group.Wait()
	fmt.Println("done")
	found, err := b.client.Get(context.Background(), b.prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
	check(err)
	expect("keys at the end", int(found.Count), keysLeft)
}

func main() {
	op := flag.String("op", "put", "put, get, range, fill, flood, failover, watch, fanout, or a mix such as get:95,put:5")
	endpoints := flag.String("endpoints", "", "comma separated; all but failover and watch use the first")
	inFlight := flag.Int("in-flight", 64, "workers, each with one request in flight")
	duration := flag.Duration("duration", 4*time.Second, "how long (put, get, failover)")
	size := flag.Int("value-bytes", 256, "size of a value")
	fill := flag.Int("fill", 100000, "how many keys fill writes")
	count := flag.Int("count", 0, "run this many of put, load, txn, lease, lock, get, range, catchup or fanout")
	prefix := flag.String("prefix", "", "of the keys that -count uses")
	flag.IntVar(&keys, "keys", keys, "how many keys put and get use")
	flag.IntVar(&connections, "connections", connections, "the most connections that the workers share")
	flag.StringVar(&login, "login", login, "USER:PASSWORD of a member of the team, whose prefix all keys then get")
	flag.Parse()
	value := strings.Repeat("abcdefghijklmnopqrstuvwxyz", *size/26+1)[:*size]
	list := strings.Split(*endpoints, ",")
	if *count > 0 {
		counted(batch{client: open(list[0]), prefix: *prefix, value: value, count: *count, inFlight: *inFlight}, *op)
		return
	}
	if *op == "failover" {
		failover(list, value, *duration)
		return
	}
	if *op == "flood" {
		flood(list[0], value, *inFlight, *duration)
		return
	}
	if *op == "fanout" {
		fanout(list[0], value, *duration)
		return
	}
	if *op == "watch" {
		watch(list, value, *duration)
		return
	}
	closedLoop(load{op: *op, mix: choices(*op), inFlight: *inFlight, fill: *fill, value: value}, list[0], *duration)
}
