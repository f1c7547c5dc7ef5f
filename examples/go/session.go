package main

import (
	"context"
	"errors"
	"log"
	"os"
	"strings"
	"time"

	pb "garbagetruck/v1"
)

const (
	sessionTTL    = 10 * time.Second
	heartbeat     = 3 * time.Second
	attachTimeout = 10 * time.Second
	closeTimeout  = 5 * time.Second
)

// Session keeps the leases of this process alive. Its heartbeat renews them, and its stream lets the cluster tell a
// program that is stopped or cut off from one that has exited.
type Session struct {
	id          string
	holder      string
	incarnation int64 // of the cluster when the session was opened; a restore raises it
	cluster     *Cluster
	sessions    pb.SessionServiceClient
	leases      pb.LeaseServiceClient
	temporary   pb.TemporaryServiceClient
	stop        context.CancelFunc // ends the heartbeat, and the replacing of streams
}

// OpenSession returns a session whose stream a node has accepted. ctx limits only the opening.
// If the session is ever lost, onLost is called once, on another goroutine. The program must then stop using its files.
func OpenSession(ctx context.Context, cluster *Cluster, onLost func(error)) (*Session, error) {
	holder, err := holderName(ctx, cluster)
	if err != nil {
		return nil, err
	}
	s := &Session{
		holder:    holder,
		cluster:   cluster,
		sessions:  pb.NewSessionServiceClient(cluster),
		leases:    pb.NewLeaseServiceClient(cluster),
		temporary: pb.NewTemporaryServiceClient(cluster),
	}
	opened, err := s.sessions.OpenSession(ctx, &pb.OpenSessionRequest{
		Namespace: cluster.Namespace,
		RequestId: newRequestID(),
		Holder:    holder,
		TtlMs:     sessionTTL.Milliseconds(),
	})
	if err != nil {
		return nil, err
	}
	s.id = opened.Session.Id
	s.incarnation = opened.Header.Incarnation

	running, stop := context.WithCancel(context.Background())
	s.stop = stop
	go func() {
		if err := s.beat(running); err != nil {
			onLost(err)
		}
	}()
	first, err := s.attach(ctx)
	if err != nil {
		s.Close()
		return nil, err
	}
	go s.stayAttached(running, first)
	return s, nil
}

// Close releases all leases of the session. If the cluster does not answer, they expire after the program has exited.
func (s *Session) Close() {
	s.stop()
	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	_, err := s.sessions.CloseSession(ctx, &pb.CloseSessionRequest{
		Namespace: s.cluster.Namespace,
		RequestId: newRequestID(),
		SessionId: s.id,
	})
	if err != nil {
		log.Printf("the session was not closed, and will expire: %v", err)
	}
}

// holderName returns temp@HOST, with the prefix that the caller's grant requires.
func holderName(ctx context.Context, cluster *Cluster) (string, error) {
	host, err := os.Hostname()
	if err != nil {
		return "", err
	}
	who, err := pb.NewAccessServiceClient(cluster).WhoAmI(ctx, &pb.WhoAmIRequest{})
	if err != nil {
		return "", err
	}
	allowed := who.GetGrant().GetHolders()
	for _, pattern := range allowed {
		if strings.HasSuffix(pattern, "*") {
			return strings.TrimSuffix(pattern, "*") + "temp@" + host, nil
		}
	}
	if len(allowed) > 0 {
		return allowed[0], nil
	}
	return "temp@" + host, nil
}

// beat renews the session until ctx ends. It returns an error only if the session is lost.
func (s *Session) beat(ctx context.Context) error {
	for sleep(ctx, heartbeat) {
		renewed, err := s.sessions.RenewSession(ctx, &pb.RenewSessionRequest{
			Namespace: s.cluster.Namespace,
			RequestId: newRequestID(),
			SessionId: s.id,
		})
		switch {
		case ctx.Err() != nil:
			return nil
		case isSessionGone(err):
			return err
		case err != nil:
			// Even a refused heartbeat protects the files, because it shows that this program is running.
			log.Printf("a heartbeat has failed: %v", err)
		case renewed.Header.Incarnation > s.incarnation:
			return errors.New("the cluster was restored from a backup, which may lack this session's leases")
		}
	}
	return nil
}

func isSessionGone(err error) bool {
	return reason(err) == "SESSION_ENDED" || reason(err) == "SESSION_NOT_FOUND"
}

// stream is one call of AttachSession that a node has answered.
type stream struct {
	call     pb.SessionService_AttachSessionClient
	cancel   context.CancelFunc
	validFor time.Duration // from the first response
}

// stayAttached replaces the session's stream whenever it ends or goes quiet, until ctx or the session ends.
func (s *Session) stayAttached(ctx context.Context, current *stream) {
	for {
		current.waitUntilUnreliable()
		if !sleep(ctx, retryPause) {
			return
		}
		log.Print("the stream has ended or gone quiet; opening another")
		next, err := s.attach(ctx)
		if err != nil {
			return // the heartbeat reports a lost session
		}
		// Only now, because closing the latest stream tells the cluster that this program has exited.
		current.cancel()
		current = next
		log.Print("the stream is open again")
	}
}

// attach tries one node after another until one accepts a stream. It fails only when ctx or the session has ended.
func (s *Session) attach(ctx context.Context) (*stream, error) {
	for isFirst := true; ; isFirst = false {
		node := s.cluster.current.Load()
		opened, err := s.attachOnce()
		if err == nil || isSessionGone(err) {
			return opened, err
		}
		if isFirst {
			log.Printf("retrying the stream: %v", err)
		}
		s.cluster.leave(node)
		if !sleep(ctx, retryDelay(err)) {
			return nil, err
		}
	}
}

func (s *Session) attachOnce() (*stream, error) {
	// A timer limits the wait for the first response. The end of a stream with a deadline would never show an exit.
	ctx, cancel := context.WithCancel(context.Background())
	timer := time.AfterFunc(attachTimeout, cancel)
	defer timer.Stop()
	call, err := s.sessions.AttachSession(ctx, &pb.AttachSessionRequest{
		Namespace:   s.cluster.Namespace,
		SessionId:   s.id,
		HeartbeatMs: heartbeat.Milliseconds(),
	})
	if err != nil {
		cancel()
		return nil, err
	}
	first, err := call.Recv()
	if err != nil {
		cancel()
		return nil, err
	}
	return &stream{call: call, cancel: cancel, validFor: validity(first)}, nil
}

// waitUntilUnreliable returns when the stream has ended, or a response is overdue. It does not close the stream.
func (st *stream) waitUntilUnreliable() {
	overdue := time.NewTimer(st.validFor)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for {
			response, err := st.call.Recv()
			if err != nil {
				return
			}
			overdue.Reset(validity(response))
		}
	}()
	select {
	case <-overdue.C:
	case <-ended:
	}
}

func validity(response *pb.AttachSessionResponse) time.Duration {
	return time.Duration(response.ValidForMs) * time.Millisecond
}
