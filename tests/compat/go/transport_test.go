package compat

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pingcap/kvproto/pkg/kvrpcpb"
	"github.com/tikv/client-go/v2/config"
	"github.com/tikv/client-go/v2/tikv"
	"github.com/tikv/client-go/v2/tikvrpc"
	pd "github.com/tikv/pd/client"
	"github.com/tikv/pd/client/opt"
	"google.golang.org/grpc"
)

func testGzip(t *testing.T) {
	defer config.UpdateGlobal(func(c *config.Config) { c.TiKVClient.GrpcCompressionType = "gzip" })()
	keys, values := list("gzip/key"), [][]byte{bytes.Repeat([]byte("compressible "), 10000)}
	// Put and Get travel in BatchCommands; CompareAndSwap is a unary call.
	raw := newRaw(t, v1).SetAtomicForCAS(true)
	check(t, raw.Put(ctx, keys[0], values[0]))
	previous, _, err := raw.CompareAndSwap(ctx, keys[0], nil, values[0])
	check(t, err)
	same(t, "raw", [][]byte{previous}, values)

	client := newTxn(t, v1)
	write(t, client, keys, values)
	found, err := client.GetSnapshot(now(t, client)).BatchGet(ctx, keys)
	check(t, err)
	same(t, "transactional", valuesOf(found, keys), values)
}

// testStoreForwarding sends requests for the leader to a follower, as the client does if only it
// cannot reach the leader. The client's health check has a dialer that a test cannot replace, so
// this picks the follower itself.
func testStoreForwarding(t *testing.T) {
	client, key := newRaw(t, v1), []byte("forward/key")
	stores := tikv.NewRPCClient(tikv.WithSecurity(security("admin")))
	defer stores.Close()
	forward := func(request *tikvrpc.Request) (response *tikvrpc.Response) {
		eventually(t, func() error {
			region, err := client.GetPDClient().GetRegion(ctx, key)
			if err != nil || region == nil || region.Leader == nil {
				return fmt.Errorf("no leader: %v", err)
			}
			var follower string
			for _, peer := range region.Meta.Peers {
				store, err := client.GetPDClient().GetStore(ctx, peer.StoreId)
				check(t, err)
				if peer.Id == region.Leader.Id {
					request.ForwardedHost = store.Address
				} else {
					follower = store.Address
				}
			}
			check(t, tikvrpc.SetContext(request, region.Meta, region.Leader))
			response, err = stores.SendRequest(ctx, follower, request, timeout)
			check(t, err)
			regionError, err := response.GetRegionError()
			check(t, err)
			if regionError.GetStoreNotMatch() != nil {
				t.Fatalf("the follower did not forward %v: %v", request.Type, regionError)
			} else if regionError != nil {
				return errors.New(regionError.String())
			}
			return nil
		})
		return response
	}
	// The put travels in BatchCommands; the compare-and-swap is a unary call.
	forward(tikvrpc.NewRequest(tikvrpc.CmdRawPut, &kvrpcpb.RawPutRequest{Key: key, Value: key}))
	swap := &kvrpcpb.RawCASRequest{Key: key, PreviousNotExist: true}
	response := forward(tikvrpc.NewRequest(tikvrpc.CmdRawCompareAndSwap, swap))
	same(t, "forwarded", [][]byte{response.Resp.(*kvrpcpb.RawCASResponse).PreviousValue}, [][]byte{key})
}

// partition is a dialer that can be cut off from one address.
type partition struct {
	sync.Mutex
	blocked     string
	connections []net.Conn
}

func (p *partition) dial(ctx context.Context, address string) (net.Conn, error) {
	p.Lock()
	defer p.Unlock()
	if address == p.blocked {
		return nil, errors.New("partitioned")
	}
	connection, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err == nil {
		p.connections = append(p.connections, connection)
	}
	return connection, err
}

func (p *partition) block(address string) (closed int) {
	p.Lock()
	defer p.Unlock()
	p.blocked = address
	for _, connection := range p.connections {
		if connection.RemoteAddr().String() == address {
			connection.Close()
			closed++
		}
	}
	return closed
}

// testPlacementForwarding cuts the client off from the placement leader.
func testPlacementForwarding(t *testing.T) {
	var network partition
	files := security("admin")
	client, err := pd.NewClientWithContext(ctx, endpoints,
		pd.SecurityOption{CAPath: files.ClusterSSLCA, CertPath: files.ClusterSSLCert, KeyPath: files.ClusterSSLKey},
		opt.WithForwardingOption(true), opt.WithGRPCDialOptions(grpc.WithContextDialer(network.dial)))
	check(t, err)
	defer client.Close()
	before, _, err := client.GetTS(ctx)
	check(t, err)

	_, leader, _ := strings.Cut(client.GetLeaderURL(), "://")
	if network.block(leader) == 0 {
		t.Fatalf("no connection to the leader %q", leader)
	}
	eventually(t, func() error {
		ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
		defer cancel()
		after, _, err := client.GetTS(ctx)
		if err != nil {
			return err
		}
		if after < before {
			t.Errorf("the timestamp went back from %d to %d", before, after)
		}
		region, err := client.GetRegion(ctx, []byte("forward/key"))
		if err == nil && region == nil {
			return errors.New("no region")
		}
		return err
	})
}
