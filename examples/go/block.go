package main

import (
	"context"
	"encoding/base32"
	"errors"
	"fmt"
	"log"
	"os"
	"path"
	"strings"
	"time"

	pb "garbagetruck/v1"

	"google.golang.org/protobuf/proto"
)

const lookUpsMax = 3

// ErrGone means that a ticket no longer leads to a file, so its message can be dropped.
var ErrGone = errors.New("the ticket's file is gone, or the ticket is lost and its file may still exist")

// Block protects one file until End is called.
type Block struct {
	Path string

	session   *Session
	place     *pb.Place
	lease     *pb.Lease // nil if the file is permanent
	ticket    string    // empty for a new file
	isPart    bool      // the lease is on a temporary folder above the file
	isKept    bool
	isRenamed bool
}

// TempFile leases a new name in the default root, and then creates an empty file with that name.
func (s *Session) TempFile(ctx context.Context) (*Block, error) {
	folder, err := s.temporary.FindFolder(ctx, &pb.FindFolderRequest{Namespace: s.cluster.Namespace})
	if err != nil {
		return nil, err
	}
	name := drawName()
	folder.Cleanup.Parameters[folder.NameParameter] += name
	place := withPath(folder.Place, folder.Cleanup.Parameters[folder.NameParameter])
	local, err := localPath(place)
	if err != nil {
		return nil, err
	}
	acquired, err := s.leases.Acquire(ctx, &pb.AcquireRequest{
		Namespace: s.cluster.Namespace,
		RequestId: newRequestID(),
		SessionId: s.id,
		Resource:  folder.ResourcePrefix + name,
		Cleanup:   folder.Cleanup,
		Root:      &pb.SeenRoot{Path: place.Root, Id: place.RootId},
		Drawn:     true,
	})
	if err != nil {
		return nil, err
	}
	block := &Block{Path: local, session: s, place: place, lease: acquired.Lease}
	if err := createFile(local); err != nil {
		block.End()
		return nil, err
	}
	return block, nil
}

// Use protects the file of a ticket. It returns ErrGone if that file has been deleted, or the ticket is lost.
func (s *Session) Use(ctx context.Context, ticket string) (*Block, error) {
	var block *Block
	var err error
	for tries := 0; tries < lookUpsMax; tries++ {
		block, err = s.leaseOwner(ctx, ticket)
		ownerChanged := reason(err) == "RESOURCE_NOT_FOUND" || reason(err) == "RESOURCE_BEING_CLEANED"
		if !ownerChanged {
			break
		}
	}
	if reason(err) == "GONE" {
		return nil, ErrGone
	}
	if err != nil {
		return nil, err
	}
	if err := requireFile(block.Path); err != nil {
		block.End()
		return nil, err
	}
	return block, nil
}

// leaseOwner finds the resource that would delete the file of a ticket, and leases it.
func (s *Session) leaseOwner(ctx context.Context, ticket string) (*Block, error) {
	owner, err := s.temporary.FindOwner(ctx, &pb.FindOwnerRequest{Namespace: s.cluster.Namespace, Ticket: ticket})
	if err != nil {
		return nil, err
	}
	local, err := localPath(owner.Place)
	if err != nil {
		return nil, err
	}
	if owner.Doubt != "" {
		if err := requireFile(local); err != nil {
			return nil, err
		}
		return nil, fmt.Errorf("%s cannot be protected, and may be deleted meanwhile: %s", local, owner.Doubt)
	}
	block := &Block{
		Path:    local,
		session: s,
		place:   owner.Place,
		ticket:  ticket,
		isPart:  owner.IsPart,
		isKept:  owner.IsKept,
	}
	if owner.Resource == "" {
		return block, nil
	}
	acquired, err := s.leases.Acquire(ctx, &pb.AcquireRequest{
		Namespace:  s.cluster.Namespace,
		RequestId:  newRequestID(),
		SessionId:  s.id,
		Resource:   owner.Resource,
		Existing:   true,
		Generation: owner.Generation,
		Ticket:     ticket,
	})
	if err != nil {
		return nil, err
	}
	block.lease = acquired.Lease
	return block, nil
}

// End releases the block's lease. It waits through any outage, because the heartbeat would keep that lease alive.
func (b *Block) End() {
	if b.lease == nil {
		return
	}
	_, err := b.session.leases.Release(context.Background(), &pb.ReleaseRequest{
		Namespace: b.session.cluster.Namespace,
		RequestId: newRequestID(),
		LeaseId:   b.lease.Id,
		MovedAway: b.isRenamed,
		KeptAs:    b.isRenamed,
	})
	if err != nil {
		log.Printf("the lease on %s was not released: %v", b.Path, err)
	}
	b.lease = nil
}

// HandOver returns a ticket, which protects the file for ttl even if no program is running. Close the file first.
func (b *Block) HandOver(ctx context.Context, ttl time.Duration) (string, error) {
	if err := makeDurable(b.Path, b.place.Root); err != nil {
		return "", err
	}
	request := &pb.HandOverRequest{
		Namespace:  b.session.cluster.Namespace,
		RequestId:  newRequestID(),
		Ticket:     b.ticket,
		Generation: b.lease.GetGeneration(),
		Secret:     randomBytes(16),
		TtlMs:      ttl.Milliseconds(),
	}
	if b.ticket == "" {
		request.Place = b.place
	}
	made, err := b.session.temporary.HandOver(ctx, request)
	return made.GetTicket(), err
}

// EndTicket ends the ticket that was passed to Use. Call it only when the result of the work is safe.
func (b *Block) EndTicket(ctx context.Context) error {
	_, err := b.session.temporary.EndTicket(ctx, &pb.EndTicketRequest{
		Namespace: b.session.cluster.Namespace,
		RequestId: newRequestID(),
		Ticket:    b.ticket,
	})
	return err
}

// Keep makes the file permanent where it is.
func (b *Block) Keep(ctx context.Context) error {
	if b.isPart && !b.isKept {
		return fmt.Errorf("%s is in a temporary folder, so it cannot be kept there; keep a copy", b.Path)
	}
	if err := makeDurable(b.Path, b.place.Root); err != nil {
		return err
	}
	if b.isPart {
		return nil // a keep through the lease would make the whole folder permanent
	}
	if b.lease == nil {
		return b.keepWithoutLease(ctx)
	}
	_, err := b.session.leases.Release(ctx, &pb.ReleaseRequest{
		Namespace:    b.session.cluster.Namespace,
		RequestId:    newRequestID(),
		LeaseId:      b.lease.Id,
		KeepResource: true,
	})
	if err != nil {
		return err
	}
	b.lease = nil
	b.isKept = true
	return nil
}

// keepWithoutLease records the keep of a permanent file, so that no later lease can delete it.
func (b *Block) keepWithoutLease(ctx context.Context) error {
	if b.isKept {
		return nil
	}
	_, err := b.session.temporary.Keep(ctx, &pb.KeepRequest{
		Namespace: b.session.cluster.Namespace,
		RequestId: newRequestID(),
		Ticket:    b.ticket,
		Holder:    b.session.holder,
	})
	if err != nil {
		return err
	}
	return requireFile(b.Path) // nothing protected it until now
}

// KeepAs makes a file of TempFile permanent under another name in the same folder, and returns its new path.
// It replaces a file that has this name. Close the file first.
func (b *Block) KeepAs(ctx context.Context, name string) (string, error) {
	if b.ticket != "" || b.lease == nil {
		return "", fmt.Errorf("%s is no new temporary file, so it cannot be renamed; keep a copy", b.Path)
	}
	if name != path.Base(name) || name == "." || name == ".." {
		return "", fmt.Errorf("%q is not the name of a file; give one without a folder", name)
	}
	// The keep comes before the rename, so that no cleanup can delete the file under its new name.
	kept, err := b.session.temporary.Keep(ctx, &pb.KeepRequest{
		Namespace:     b.session.cluster.Namespace,
		RequestId:     newRequestID(),
		Place:         withPath(b.place, path.Join(path.Dir(b.place.Path), name)),
		Holder:        b.session.holder,
		IsDestination: true,
	})
	if err != nil {
		return "", err
	}
	destination, err := localPath(kept.Place)
	if err != nil {
		return "", err
	}
	if err := syncToDisk(b.Path); err != nil {
		return "", err
	}
	if err := b.requireAlone(ctx); err != nil {
		return "", err
	}
	if err := os.Rename(b.Path, destination); err != nil {
		return "", err
	}
	b.isRenamed = true
	return destination, syncParents(destination, b.place.Root)
}

// requireAlone fails if a rename would take the file away from a ticket or another lease, or if our lease is lost.
func (b *Block) requireAlone(ctx context.Context) error {
	owner, err := b.session.temporary.FindOwner(ctx, &pb.FindOwnerRequest{
		Namespace: b.session.cluster.Namespace,
		Place:     b.place,
		LeaseId:   b.lease.Id,
	})
	if err != nil {
		return err
	}
	if !owner.IsAlone {
		return fmt.Errorf("%s is shared or no longer leased, so it cannot be renamed; keep a copy", b.Path)
	}
	return nil
}

// drawName returns "gt0" and 13 random characters of a-z and 2-7. The cluster recognizes such a name as temporary.
func drawName() string {
	random := base32.StdEncoding.EncodeToString(randomBytes(10))
	return "gt0" + strings.ToLower(random[:13])
}

// withPath returns the place of another path in the same root.
func withPath(place *pb.Place, relative string) *pb.Place {
	other := proto.Clone(place).(*pb.Place)
	other.Path = relative
	return other
}
