// Command quiet-client watches the folders w/0000/, w/0001/ and so on with etcd's Go client, which resumes by itself.
//
// Usage: quiet-client WATCHERS REVISION ENDPOINT...
//
// It prints "ready" when every watch is created. Then it prints a line for each watcher, in order: the key of its first
// event, "compacted", or another error.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

func main() {
	if len(os.Args) < 4 {
		log.Fatal("usage: quiet-client WATCHERS REVISION ENDPOINT...")
	}
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[3:], Logger: zap.NewNop()})
	if err != nil {
		log.Fatal(err)
	}
	watches := make([]clientv3.WatchChan, number(os.Args[1]))
	for i := range watches {
		// Watch returns once the server has created the watcher.
		watches[i] = client.Watch(context.Background(), fmt.Sprintf("w/%04d/", i),
			clientv3.WithPrefix(), clientv3.WithRev(number(os.Args[2])))
	}
	fmt.Println("ready")
	for _, watch := range watches {
		fmt.Println(describe(<-watch))
	}
}

func describe(response clientv3.WatchResponse) string {
	switch err := response.Err(); {
	case errors.Is(err, rpctypes.ErrCompacted):
		return "compacted"
	case err != nil:
		return err.Error()
	case len(response.Events) == 0:
		return "no event"
	default:
		return string(response.Events[0].Kv.Key)
	}
}

func number(text string) int64 {
	value, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	return value
}
