// One application with etcd's Go client and a password lives through all that can end its login. It
// is never restarted.

package passwords

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
)

const tokenTTL = 2 * time.Second

type application struct {
	client *etcd.Client
	events etcd.WatchChan
	writes int
}

func connect(t *testing.T, name, password string, gateways ...*gateway) *etcd.Client {
	config := etcd.Config{Username: name, Password: password, TLS: trust(t), DialTimeout: timeout}
	for _, g := range gateways {
		config.Endpoints = append(config.Endpoints, "https://"+g.address)
	}
	client, err := etcd.New(config)
	check(t, err)
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func get(client *etcd.Client, deadline time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), deadline)
	defer cancel()
	_, err := client.Get(ctx, "key")
	return err
}

// awaitEach waits until a client without a password gets the `expected` result from every gateway.
func awaitEach(t *testing.T, expected error, gateways []*gateway) {
	for _, g := range gateways {
		stranger := connect(t, "", "", g)
		eventually(t, fmt.Sprint("a stranger gets ", expected), func() bool {
			return errors.Is(get(stranger, time.Second), expected)
		})
	}
}

func (a *application) watch(t *testing.T) {
	a.events = a.client.Watch(context.Background(), "key", etcd.WithCreatedNotify())
	if created := a.next(t); !created.Created {
		t.Fatalf("the watch was not created: %+v", created)
	}
}

func (a *application) next(t *testing.T) etcd.WatchResponse {
	t.Helper()
	select {
	case response, isOpen := <-a.events:
		if !isOpen || response.Canceled {
			t.Fatalf("the watch has ended: %v", response.Err())
		}
		return response
	case <-time.After(timeout):
		t.Fatal("the watch got no response")
		return etcd.WatchResponse{}
	}
}

// work writes through every gateway, without repeating a call, and expects each event.
func (a *application) work(t *testing.T) {
	t.Helper()
	for range 4 {
		a.writes++
		value := fmt.Sprint(a.writes)
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		_, err := a.client.Put(ctx, "key", value)
		cancel()
		check(t, err)
		if events := a.next(t).Events; len(events) != 1 || string(events[0].Kv.Value) != value {
			t.Fatalf("expected the value %s, got %v", value, events)
		}
	}
}

func TestAnApplicationWithAPasswordIsNeverLockedOut(t *testing.T) {
	quorate(t, "role grant admin=admin app=write:etcd: anonymous=write:etcd:", "")
	gateways := []*gateway{newGateway(t), newGateway(t)}
	app := application{client: connect(t, "app", "right", gateways...)}
	setPassword := func(password string) {
		quorate(t, fmt.Sprintf("password set app --token-ttl %s", tokenTTL), password)
	}
	app.watch(t)
	app.work(t)

	t.Log("the cluster gets its first password")
	setPassword("right")
	app.work(t)
	quorate(t, "role revoke anonymous=write:etcd:", "")
	awaitEach(t, rpctypes.ErrUserEmpty, gateways)
	// This request is the first use of a stream that was opened without a token.
	second := application{events: app.client.Watch(context.Background(), "other", etcd.WithCreatedNotify())}
	second.next(t)
	app.work(t)

	t.Log("a stranger's refused watch does not end its other watches")
	quorate(t, "role grant anonymous=read:etcd:key", "")
	awaitEach(t, nil, gateways)
	stranger := application{client: connect(t, "", "", gateways...)}
	stranger.watch(t)
	if refused := <-stranger.client.Watch(context.Background(), "other"); !refused.Canceled {
		t.Fatalf("the watch was not refused: %+v", refused)
	}
	app.work(t)
	stranger.next(t)
	quorate(t, "role revoke anonymous=read:etcd:key", "")
	awaitEach(t, rpctypes.ErrUserEmpty, gateways)

	t.Log("the token expires")
	// Nothing can be polled here, because each use of a token extends its life.
	time.Sleep(2 * tokenTTL)
	app.work(t)

	t.Log("the gateways restart in turn")
	for _, g := range gateways {
		g.restart(t)
		app.work(t)
	}

	t.Log("logins fail for a while")
	setPassword("mistyped")
	for range 5 {
		eventually(t, "a login fails", func() bool { return errors.Is(get(app.client, 2*time.Second), rpctypes.ErrAuthFailed) })
	}
	setPassword("right")
	eventually(t, "a call with a short deadline succeeds", func() bool { return get(app.client, time.Second) == nil })
	// The client ends a watch whose login has failed, on etcd too.
	app.client.Watcher = etcd.NewWatcher(app.client)
	app.watch(t)
	app.work(t)
}
