package testkit

import (
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"testing"
)

// The same blocks as in crates/testkit/src/ports.rs, which explains them.
const firstPort, blocks, blockPorts = 10_400, 300, 32

var devPorts = []int{12_379, 12_380, 13_379}

var reserved struct {
	sync.Mutex
	sockets   []net.PacketConn
	next, end int
}

// FreePort returns a free loopback port that no other test gets while this process lives.
func FreePort(t testing.TB) int {
	t.Helper()
	reserved.Lock()
	defer reserved.Unlock()
	for _, block := range rand.Perm(blocks) {
		for reserved.next < reserved.end {
			port := reserved.next
			reserved.next++
			if listener, err := net.Listen("tcp", loopback(port)); err == nil {
				listener.Close()
				return port
			}
		}
		first := firstPort + block*blockPorts
		if slices.ContainsFunc(devPorts, func(port int) bool { return first <= port && port < first+blockPorts }) {
			continue
		}
		if socket, err := net.ListenPacket("udp", loopback(first)); err == nil {
			reserved.sockets = append(reserved.sockets, socket)
			reserved.next, reserved.end = first, first+blockPorts
		}
	}
	t.Fatal("no block of ports is free")
	return 0
}

func loopback(port int) string {
	return fmt.Sprintf("127.0.0.1:%d", port)
}
