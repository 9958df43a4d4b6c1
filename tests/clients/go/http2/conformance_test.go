// Package http2 tests the client port by the rules of HTTP/2.
package http2

import (
	"net"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/summerwind/h2spec"
	"github.com/summerwind/h2spec/config"

	"tailwater/tests/testkit"
)

func TestEveryRuleIsKept(t *testing.T) {
	endpoint := os.Getenv("TAILWATER_ENDPOINTS")
	if endpoint == "" {
		testkit.LeftOut(t, "TAILWATER_ENDPOINTS is not set")
	}
	host, text, err := net.SplitHostPort(endpoint)
	if err != nil {
		t.Fatal(err)
	}
	port, err := strconv.Atoi(text)
	if err != nil {
		t.Fatal(err)
	}
	// This path is redirected. With any method that answer waits for the body, so it does not come before the client has
	// broken a rule.
	rules := &config.Config{Host: host, Port: port, Path: "/v3//kv/range", Timeout: 5 * time.Second, MaxHeaderLen: 4000}
	kept, err := h2spec.Run(rules)
	if err != nil {
		t.Fatal(err)
	}
	if !kept {
		t.Error("a rule of HTTP/2 is broken; see above")
	}
}
