package main

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"log"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const (
	attemptTimeout    = 3 * time.Second
	retryPause        = 200 * time.Millisecond
	reconnectPauseMax = time.Second
	connectTimeout    = 5 * time.Second
)

// Cluster has a connection to each node, and sends all calls to one node until that node fails.
// It is a grpc.ClientConnInterface, so the generated clients get its token and its retries.
type Cluster struct {
	Namespace string

	token   string
	nodes   []*grpc.ClientConn
	current atomic.Int32 // an index into nodes
}

// Connect reads the variables of app.env. It does not wait for any node.
func Connect() (*Cluster, error) {
	endpoints := os.Getenv("GARBAGETRUCK_ENDPOINTS")
	if endpoints == "" {
		return nil, errors.New("set GARBAGETRUCK_ENDPOINTS to the nodes' addresses, as host:port,host:port")
	}
	token, err := readToken()
	if err != nil {
		return nil, err
	}
	transport, err := transportOption()
	if err != nil {
		return nil, err
	}
	// By default, gRPC waits up to two minutes before it tries a node again.
	reconnect := grpc.ConnectParams{Backoff: backoff.DefaultConfig, MinConnectTimeout: connectTimeout}
	reconnect.Backoff.MaxDelay = reconnectPauseMax

	cluster := &Cluster{Namespace: os.Getenv("GARBAGETRUCK_NAMESPACE"), token: token}
	for _, endpoint := range strings.Split(endpoints, ",") {
		endpoint = strings.TrimSpace(endpoint)
		if token != "" && !maySendToken(endpoint) {
			remedy := "set GARBAGETRUCK_TLS_AUTHORITY, or else GARBAGETRUCK_INSECURE_PLAINTEXT=1"
			return nil, fmt.Errorf("the token would travel to %s without TLS; %s", endpoint, remedy)
		}
		node, err := grpc.Dial(endpoint, transport, grpc.WithConnectParams(reconnect))
		if err != nil {
			return nil, err
		}
		cluster.nodes = append(cluster.nodes, node)
	}
	return cluster, nil
}

func readToken() (string, error) {
	file := os.Getenv("GARBAGETRUCK_TOKEN_FILE")
	if file == "" {
		return strings.TrimSpace(os.Getenv("GARBAGETRUCK_TOKEN")), nil
	}
	content, err := os.ReadFile(file)
	firstLine, _, _ := strings.Cut(string(content), "\n")
	return strings.TrimSpace(firstLine), err
}

// maySendToken is false if the token would cross the network in clear, and the user has not allowed that.
func maySendToken(endpoint string) bool {
	if os.Getenv("GARBAGETRUCK_TLS_AUTHORITY") != "" || os.Getenv("GARBAGETRUCK_INSECURE_PLAINTEXT") == "1" {
		return true
	}
	host, _, _ := net.SplitHostPort(endpoint)
	return host == "localhost" || net.ParseIP(host).IsLoopback()
}

func transportOption() (grpc.DialOption, error) {
	authority := os.Getenv("GARBAGETRUCK_TLS_AUTHORITY")
	if authority == "" {
		return grpc.WithInsecure(), nil
	}
	tls, err := credentials.NewClientTLSFromFile(authority, "")
	if err != nil {
		return nil, fmt.Errorf("GARBAGETRUCK_TLS_AUTHORITY: %w", err)
	}
	return grpc.WithTransportCredentials(tls), nil
}

// Invoke makes a call, and repeats it on the next node until it has an answer or ctx ends.
// Every attempt has the same request, and so the same request id.
func (c *Cluster) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	for isFirst := true; ; isFirst = false {
		node := c.current.Load()
		attempt, cancel := context.WithTimeout(c.withToken(ctx), attemptTimeout)
		err := c.nodes[node].Invoke(attempt, method, request, response, options...)
		cancel()
		if err == nil || !mayRetry(err) || ctx.Err() != nil {
			return err
		}
		if isFirst {
			log.Printf("retrying %s: %v", method, err)
		}
		c.leave(node)
		if !sleep(ctx, retryDelay(err)) {
			return err
		}
	}
}

// NewStream opens a stream to the current node. It makes only one attempt.
func (c *Cluster) NewStream(
	ctx context.Context, kind *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return c.nodes[c.current.Load()].NewStream(c.withToken(ctx), kind, method, options...)
}

// leave switches from a node that has failed to the next one, unless another call has switched already.
func (c *Cluster) leave(node int32) {
	next := (node + 1) % int32(len(c.nodes))
	c.current.CompareAndSwap(node, next)
}

func (c *Cluster) withToken(ctx context.Context) context.Context {
	if c.token == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+c.token)
}

// mayRetry reports whether the same request may be sent again after this error.
func mayRetry(err error) bool {
	switch status.Code(err) {
	case codes.Unavailable, codes.DeadlineExceeded:
		return true
	case codes.Canceled, codes.Internal, codes.Unknown:
		return reason(err) == "" // a broken connection or a proxy, and no answer from a node
	default:
		return reason(err) == "REQUEST_TOO_OLD"
	}
}

// reason returns the typed reason of a node's error, such as "GONE". It returns "" for any other error.
func reason(err error) string {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "garbagetruck" {
			return info.Reason
		}
	}
	return ""
}

// retryDelay returns how long to wait before the next attempt. A node can ask for more than the usual pause.
func retryDelay(err error) time.Duration {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.RetryInfo); ok && info.RetryDelay.AsDuration() > retryPause {
			return info.RetryDelay.AsDuration()
		}
	}
	return retryPause
}

// sleep waits for the duration. It returns false if ctx ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	select {
	case <-time.After(duration):
		return true
	case <-ctx.Done():
		return false
	}
}

func newRequestID() string {
	return hex.EncodeToString(randomBytes(16))
}

func randomBytes(count int) []byte {
	drawn := make([]byte, count)
	if _, err := rand.Read(drawn); err != nil {
		panic(err)
	}
	return drawn
}
