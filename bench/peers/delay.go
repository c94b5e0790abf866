// Forwards loopback TCP ports and delays every byte, like a distant network without loss or a rate limit.
//
// Usage: delay ONE_WAY PORT...
// Each port of 127.0.0.1 leads to the same port of 127.0.0.2.
// It prints "ready" once it listens, and exits when its standard input is closed.
package main

import (
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"syscall"
	"time"
)

// The most reads that are in transit in one direction of a connection.
const capacity = 4096

type packet struct {
	due  time.Time
	data []byte
}

func receive(from net.Conn, delay time.Duration, packets chan<- packet) {
	defer close(packets)
	buffer := make([]byte, 256<<10)
	for {
		count, err := from.Read(buffer)
		if err != nil {
			return
		}
		packets <- packet{time.Now().Add(delay), append([]byte(nil), buffer[:count]...)}
	}
}

func pipe(from, to net.Conn, delay time.Duration) {
	defer to.Close()
	packets := make(chan packet, capacity)
	go receive(from, delay, packets)
	for each := range packets {
		// time.Sleep rounds up to a millisecond, which is as long as the shortest delay.
		for left := time.Until(each.due); left > 0; left = time.Until(each.due) {
			span := syscall.NsecToTimespec(int64(left))
			syscall.Nanosleep(&span, nil)
		}
		if _, err := to.Write(each.data); err != nil {
			from.Close()
		}
	}
}

func serve(listener net.Listener, target string, delay time.Duration) {
	for {
		near, err := listener.Accept()
		if err != nil {
			log.Fatal(err)
		}
		far, err := net.Dial("tcp", target)
		if err != nil {
			near.Close()
			continue
		}
		go pipe(near, far, delay)
		go pipe(far, near, delay)
	}
}

func main() {
	delay, err := time.ParseDuration(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	for _, port := range os.Args[2:] {
		listener, err := net.Listen("tcp", "127.0.0.1:"+port)
		if err != nil {
			log.Fatal(err)
		}
		go serve(listener, "127.0.0.2:"+port, delay)
	}
	fmt.Println("ready")
	io.Copy(io.Discard, os.Stdin)
}
