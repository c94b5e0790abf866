// Publishes each release that standard input names, and prints the changes to the key "releases".
// The guide "Clients" shows how to generate the package raftos, and how to run this program.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"example/raftos"
)

var (
	endpoints = strings.Fields(os.Getenv("ENDPOINTS"))
	config    = raftos.NewConfiguration()
	api       *raftos.APIClient
	member    int
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// newID returns a version 7 UUID, as NewV7 of github.com/google/uuid does.
func newID() string {
	random, ms := make([]byte, 10), time.Now().UnixMilli()
	must(rand.Read(random))
	random[0], random[2] = 0x70|random[0]&0x0f, 0x80|random[2]&0x3f
	return fmt.Sprintf("%08x-%04x-%x-%x-%x", ms>>16, ms&0xffff, random[:2], random[2:4], random[4:])
}

// retry repeats a call at the next member until it succeeds, or is rejected with the status `allowed`.
func retry[T any](allowed int, call func(context.Context) (*T, *http.Response, error)) *T {
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(200 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		result, response, err := call(context.WithValue(ctx, raftos.ContextServerIndex, member))
		cancel()
		failure, responded := err.(*raftos.GenericOpenAPIError)
		if err == nil || responded && response.StatusCode == allowed {
			return result
		}
		if responded && response.StatusCode != 503 && response.StatusCode != 504 {
			log.Fatalf("%v: %s", err, failure.Body())
		}
		if time.Now().After(deadline) {
			log.Fatalf("the outcome is unknown: %v", err)
		}
		member = (member + 1) % len(endpoints)
	}
}

func connect() {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile("ca.pem")))
	config.HTTPClient = &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}}
	config.Servers = nil
	for _, endpoint := range endpoints {
		config.Servers = append(config.Servers, raftos.ServerConfiguration{URL: endpoint})
	}
	api = raftos.NewAPIClient(config)
	login := retry(0, func(ctx context.Context) (*raftos.LoggedIn, *http.Response, error) {
		return api.AccessAPI.Login(ctx).LogIn(raftos.LogIn{User: os.Getenv("NAME"), Password: os.Getenv("PASSWORD")}).Execute()
	})
	config.AddDefaultHeader("Authorization", "Bearer "+login.Token)
}

// publish returns the revision at which it counted the release.
func publish(name string) int64 {
	lock := raftos.KvLockRequest{Name: "publish", Holder: raftos.PtrString("go"), TtlMs: 120_000}
	lock.SetRequestId(newID())
	held := retry(0, func(ctx context.Context) (*raftos.KvLocked, *http.Response, error) {
		return api.KvAPI.KvLock(ctx).KvLockRequest(lock).Execute()
	})

	count := raftos.KvIncrementRequest{Key: "releases"}
	count.SetRequestId(newID()) // One id for all attempts.
	counted := retry(0, func(ctx context.Context) (*raftos.KvIncremented, *http.Response, error) {
		return api.KvAPI.KvIncrement(ctx).KvIncrementRequest(count).Execute()
	})

	// An upload has no request id. With If-None-Match, a repeated one gets 412.
	retry(412, func(ctx context.Context) (*raftos.WriteContent200Response, *http.Response, error) {
		notes := must(os.Open("notes.txt"))
		defer notes.Close()
		return api.FilesAPI.WriteContent(ctx, "releases/"+name).IfNoneMatch("*").Body(notes).Execute()
	})

	task := raftos.TasksSubmitRequest{Spec: raftos.TasksSpec{Argv: []string{"echo", name}}}
	task.SetRequestId(newID())
	retry(0, func(ctx context.Context) (*raftos.TriggersSubmitted, *http.Response, error) {
		return api.TasksAPI.TasksSubmit(ctx).TasksSubmitRequest(task).Execute()
	})

	post := raftos.ChatPostRequest{Room: "releases", Sender: os.Getenv("NAME"), Text: name}
	post.SetRequestId(newID())
	retry(0, func(ctx context.Context) (*raftos.ChatPosted, *http.Response, error) {
		return api.ChatAPI.ChatPost(ctx).ChatPostRequest(post).Execute()
	})

	unlock := raftos.KvUnlockRequest{Name: "publish", Token: held.Token}
	unlock.SetRequestId(newID())
	retry(0, func(ctx context.Context) (*raftos.KvUnlocked, *http.Response, error) {
		return api.KvAPI.KvUnlock(ctx).KvUnlockRequest(unlock).Execute()
	})
	return counted.Revision
}

// stream prints one member's events after the revision `since`, and advances it.
// The generated method waits for the end of the response, so it cannot read a stream.
func stream(endpoint string, since *atomic.Int64) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	idle := time.AfterFunc(5*time.Second, cancel)
	url := fmt.Sprintf("%s/v1/events?topic=kv.written&subject=releases&since=%d", endpoint, since.Load())
	request := must(http.NewRequestWithContext(ctx, "GET", url, nil))
	request.Header.Set("Authorization", config.DefaultHeader["Authorization"])
	response, err := config.HTTPClient.Do(request)
	if err != nil {
		return
	}
	defer response.Body.Close()
	if response.StatusCode/100 == 4 {
		log.Fatalf("cannot watch: %s", response.Status)
	}
	var pending []raftos.KvKeyWritten
	message := map[string]string{}
	for lines := bufio.NewScanner(response.Body); lines.Scan(); idle.Reset(5 * time.Second) {
		if field, value, found := strings.Cut(lines.Text(), ": "); found {
			message[field] = value
			continue
		}
		if lines.Text() != "" { // The connection ended within a line.
			return
		}
		if message["event"] == "kv.written" {
			var event raftos.KvKeyWritten
			must(0, json.Unmarshal([]byte(message["data"]), &event))
			pending = append(pending, event)
		}
		if message["id"] != "" { // A revision is complete.
			for _, event := range pending {
				fmt.Println(event.Key, event.Version)
			}
			pending = nil
			since.Store(must(strconv.ParseInt(message["id"], 10, 64)))
		}
		message = map[string]string{}
	}
}

func main() {
	connect()
	var since atomic.Int64
	since.Store(retry(0, func(ctx context.Context) (*raftos.KvPage, *http.Response, error) {
		return api.KvAPI.KvList(ctx).Prefix("releases").Execute()
	}).GetRevision())
	go func() {
		for next := 0; ; next++ {
			stream(endpoints[next%len(endpoints)], &since)
			time.Sleep(200 * time.Millisecond)
		}
	}()
	var last int64
	for names := bufio.NewScanner(os.Stdin); names.Scan(); {
		last = publish(names.Text())
	}
	for deadline := time.Now().Add(time.Minute); since.Load() < last; time.Sleep(50 * time.Millisecond) {
		if time.Now().After(deadline) {
			log.Fatal("the watch did not catch up")
		}
	}
}
