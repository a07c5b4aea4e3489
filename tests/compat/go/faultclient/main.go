// Command faultclient runs the requests of scripts/faults.sh through TiKV's or etcd's Go client.
//
//	faultclient tikv|etcd ENDPOINT...
//	faultclient tikv-tls CERTIFICATE_DIRECTORY ENDPOINT...
//
// It prints the line "connected". After that, requests and replies are lines of JSON on stdin and
// stdout, matched by id. The caller, tests/examples/faults, records and checks the history.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"sync"
)

type request struct {
	ID                       uint64
	Op, Key, Expected, Value string
	Reads, Writes            []string
}

type reply struct {
	ID           uint64   `json:"id"`
	Values       []string `json:"values,omitempty"`
	StartTS      uint64   `json:"start_ts"`
	CommitTS     uint64   `json:"commit_ts"`
	Error        *string  `json:"error"`
	Undetermined bool     `json:"undetermined"`
}

type handler func(request, *reply) error

func main() {
	connect := map[string]func([]string) handler{"tikv": connectTiKV, "tikv-tls": connectTiKVWithTLS, "etcd": connectEtcd}
	handle := connect[os.Args[1]](os.Args[2:])
	fmt.Println("connected")
	requests, replies := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	var writing sync.Mutex
	for requests.More() {
		var in request
		check(requests.Decode(&in))
		go func() {
			out := reply{ID: in.ID}
			if err := handle(in, &out); err != nil {
				message := err.Error()
				out.Error = &message
			}
			writing.Lock()
			defer writing.Unlock()
			check(replies.Encode(out))
		}()
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
