// An application on etcd's Go client that knows one address: etcd_program ENDPOINT USER PASSWORD KEY.
// It prints a line for each round of work, and exits if it loses its lease or its watch.
package main

import (
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"go.etcd.io/etcd/clientv3"
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func awaitValue(changes clientv3.WatchChan, value string) {
	for response := range changes {
		must(response.Err())
		for _, event := range response.Events {
			if string(event.Kv.Value) == value {
				return
			}
		}
	}
	log.Fatal("the watch has ended")
}

func main() {
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{os.Args[1]}, Username: os.Args[2], Password: os.Args[3], TLS: &tls.Config{},
	})
	must(err)
	key := os.Args[4]
	lease, err := client.Grant(context.Background(), 15)
	must(err)
	renewals, err := client.KeepAlive(context.Background(), lease.ID)
	must(err)
	go func() {
		for range renewals {
		}
		log.Fatal("the lease is lost")
	}()
	changes := client.Watch(context.Background(), key)
	for number := 0; ; number++ {
		value := strconv.Itoa(number)
		deadline, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		_, err := client.Put(deadline, key, value, clientv3.WithLease(lease.ID))
		cancel()
		if err == nil {
			awaitValue(changes, value)
			fmt.Println("served")
		} else {
			fmt.Println("failed", err)
		}
		time.Sleep(500 * time.Millisecond)
	}
}
