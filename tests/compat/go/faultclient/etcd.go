package main

import (
	"context"
	"errors"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
)

// putTimeout is short because etcd's client does not retry a put that went to a silent member. The
// gap then measures the election, and not this timeout.
const putTimeout = 250 * time.Millisecond

func connectEtcd(endpoints []string) handler {
	client, err := etcd.NewFromURLs(endpoints)
	check(err)
	return func(in request, _ *reply) error {
		switch in.Op {
		case "put":
			ctx, cancel := context.WithTimeout(etcd.WithRequireLeader(context.Background()), putTimeout)
			defer cancel()
			_, err := client.Put(ctx, in.Key, in.Value)
			return err
		case "lead":
			return leadFromFirst(client)
		}
		panic("unknown operation " + in.Op)
	}
}

// leadFromFirst succeeds if all members follow the first one, and otherwise requests that.
func leadFromFirst(client *etcd.Client) error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	var first uint64
	for i, endpoint := range client.Endpoints() {
		status, err := client.Status(ctx, endpoint)
		if err != nil {
			return err
		}
		if i == 0 {
			first = status.Header.MemberId
		}
		if status.Leader != first {
			// Only the leader accepts this. The client's round robin reaches it in a later attempt.
			_, err := client.MoveLeader(ctx, first)
			return errors.Join(errors.New("the first member does not lead"), err)
		}
	}
	return nil
}
