// Package embed replaces the etcd that Kubernetes' tests start in their own process. It has the names
// that those tests use, and starts a new Quorate cluster of one node with a gateway.
//
// QUORATE names the program, and COMPAT_WORK the directory for the nodes' logs.
package embed

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	startTimeout = time.Minute
	firstPort    = 12000
	// A node uses four consecutive ports, and its gateway the fifth.
	portsPerNode = 5
)

// splitKeys start regions among the keys of the tests, so that their lists and watches span several.
var splitKeys = []string{"/pods/", "/pods/ns-2", "/pods/second", "/pods/test-ns/f", "/registry/pods/ns-2", "/registry/pods/second", "c"}

var startedNodes atomic.Int32

// Config has the settings that the tests assign. Only Dir has an effect.
type Config struct {
	Name, Dir, InitialCluster             string
	ListenPeerUrls, AdvertisePeerUrls     []url.URL
	ListenClientUrls, AdvertiseClientUrls []url.URL
	UnsafeNoFsync                         bool
	QuotaBackendBytes                     int64
	WatchProgressNotifyInterval           time.Duration
	ZapLoggerBuilder                      any
	ClientTLSInfo                         plaintext
}

type plaintext struct{}

func (plaintext) ClientConfig() (*tls.Config, error) { return nil, nil }

func NewConfig() *Config                             { return &Config{} }
func NewZapLoggerBuilder(any) any                    { return nil }
func (*Config) InitialClusterFromName(string) string { return "" }

// Etcd is a running cluster.
type Etcd struct{ Server *Node }

// StartEtcd starts a cluster, and returns once its gateway serves and its regions are split.
func StartEtcd(config *Config) (*Etcd, error) {
	// Test processes run in parallel, so each has a loopback address of its own.
	pid := os.Getpid()
	host := fmt.Sprintf("127.%d.%d.%d", 1+pid>>16, pid>>8&0xff, pid&0xff)
	port := firstPort + portsPerNode*startedNodes.Add(1)
	placement, gateway := fmt.Sprintf("%s:%d", host, port), fmt.Sprintf("%s:%d", host, port+portsPerNode-1)
	log := filepath.Join(os.Getenv("COMPAT_WORK"), fmt.Sprintf("node-%d-%d.log", pid, port))

	process := exec.Command(os.Getenv("QUORATE"), "start", "--init", "--data", config.Dir, "--advertise", placement,
		"--etcd-listen", gateway, "--memory-mib=2048", "--etcd-memory-mib=1024", "--log-file", log)
	process.Stderr = os.Stderr
	// A test that panics or times out runs no cleanup.
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := process.Start(); err != nil {
		return nil, err
	}
	node := &Node{url: "http://" + gateway, process: process, ready: make(chan struct{}), exit: make(chan error, 1)}
	go node.wait()
	err := node.waitUntilReady()
	if err == nil {
		err = splitRegions(placement)
	}
	if err != nil {
		node.Stop()
		return nil, fmt.Errorf("%w: see %s", err, log)
	}
	close(node.ready)
	return &Etcd{node}, nil
}

func (e *Etcd) Close() { e.Server.Stop() }

// Err delivers an error if the node exits before it is stopped.
func (e *Etcd) Err() <-chan error { return e.Server.exit }

// Node is the process of a cluster.
type Node struct {
	url        string
	process    *exec.Cmd
	ready      chan struct{}
	exit       chan error
	isStopping atomic.Bool
}

func (n *Node) ReadyNotify() <-chan struct{} { return n.ready }
func (n *Node) Cluster() *Node               { return n }
func (n *Node) ClientURLs() []string         { return []string{n.url} }

// Stop kills the node and waits for its exit.
func (n *Node) Stop() {
	n.isStopping.Store(true)
	_ = n.process.Process.Kill()
	for range n.exit {
	}
}

func (n *Node) wait() {
	if err := n.process.Wait(); !n.isStopping.Load() {
		n.exit <- fmt.Errorf("the node exited: %v", err)
	}
	close(n.exit)
}

func (n *Node) waitUntilReady() error {
	client, deadline := http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: startTimeout}, time.After(startTimeout)
	for {
		response, err := client.Get(n.url + "/readyz")
		if err == nil && response.Body.Close() == nil && response.StatusCode == http.StatusOK {
			return nil
		}
		select {
		case err := <-n.exit:
			return err
		case <-deadline:
			return errors.New("the gateway did not become ready")
		case <-time.After(25 * time.Millisecond):
		}
	}
}

func splitRegions(placement string) error {
	arguments := []string{"region", "split", "--timeout=60", "--placement", placement}
	for _, key := range splitKeys {
		arguments = append(arguments, boundary("__etcd/k/"+key))
	}
	if output, err := exec.Command(os.Getenv("QUORATE"), arguments...).CombinedOutput(); err != nil {
		return fmt.Errorf("cannot split the regions: %w: %s", err, output)
	}
	return nil
}

// boundary returns the memcomparable form of a transactional key, escaped for the command line.
func boundary(key string) (escaped string) {
	for at := 0; at <= len(key); at += 8 {
		var group [9]byte
		group[8] = byte(0xf7 + copy(group[:8], key[at:]))
		for _, b := range group {
			escaped += fmt.Sprintf(`\x%02x`, b)
		}
	}
	return escaped
}
