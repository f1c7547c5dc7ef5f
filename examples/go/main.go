// This program passes uploads on with tickets, and keeps them, through GarbageTruck's gRPC API alone.
// It follows the manual's page of protocol: `garbagetruck docs protocol`.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"time"
)

const usage = `usage:
  uploads send                  write standard input to a temporary file, and print a ticket for it
  uploads keep TICKET           make the ticket's file permanent, and print its path
  uploads keep-as TICKET NAME   make a copy of the ticket's file permanent as NAME, and print its path`

const (
	// beginTimeout limits the opening of a session or a block. The calls that save work wait through any outage.
	beginTimeout = 30 * time.Second
	ticketTTL    = 24 * time.Hour
)

func main() {
	log.SetFlags(0)
	command := parse(os.Args[1:])
	if command == nil {
		log.Fatal(usage)
	}
	if err := run(command); err != nil {
		log.Fatal(err)
	}
}

// parse returns the command that the arguments name, or nil.
func parse(arguments []string) func(*Session) error {
	switch {
	case len(arguments) == 1 && arguments[0] == "send":
		return send
	case len(arguments) == 2 && arguments[0] == "keep":
		return func(session *Session) error { return keep(session, arguments[1]) }
	case len(arguments) == 3 && arguments[0] == "keep-as":
		return func(session *Session) error { return keepAs(session, arguments[1], arguments[2]) }
	default:
		return nil
	}
}

// run opens the session of this process, and runs the command in it.
func run(command func(*Session) error) error {
	cluster, err := Connect()
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(context.Background(), beginTimeout)
	defer cancel()
	session, err := OpenSession(ctx, cluster, func(err error) {
		log.Fatalf("the session is lost, so its files may be deleted: %v", err)
	})
	if err != nil {
		return err
	}
	defer session.Close()
	return command(session)
}

func send(session *Session) error {
	ctx, cancel := context.WithTimeout(context.Background(), beginTimeout)
	defer cancel()
	upload, err := session.TempFile(ctx)
	if err != nil {
		return err
	}
	defer upload.End()

	log.Printf("writing %s", upload.Path)
	if err := fill(upload, os.Stdin); err != nil {
		return err
	}
	ticket, err := upload.HandOver(context.Background(), ticketTTL)
	if err != nil {
		return err
	}
	fmt.Println(ticket)
	return nil
}

func keep(session *Session, ticket string) error {
	ctx, cancel := context.WithTimeout(context.Background(), beginTimeout)
	defer cancel()
	upload, err := session.Use(ctx, ticket)
	if err != nil {
		return err
	}
	defer upload.End()

	if err := upload.Keep(context.Background()); err != nil {
		return err
	}
	fmt.Println(upload.Path)
	return upload.EndTicket(context.Background())
}

func keepAs(session *Session, ticket, name string) error {
	ctx, cancel := context.WithTimeout(context.Background(), beginTimeout)
	defer cancel()
	upload, err := session.Use(ctx, ticket)
	if err != nil {
		return err
	}
	defer upload.End()

	// Another ticket or program may need the upload, so a copy is renamed.
	result, err := session.TempFile(ctx)
	if err != nil {
		return err
	}
	defer result.End()

	content, err := os.Open(upload.Path)
	if err != nil {
		return err
	}
	defer content.Close()
	if err := fill(result, content); err != nil {
		return err
	}
	path, err := result.KeepAs(context.Background(), name)
	if err != nil {
		return err
	}
	fmt.Println(path)
	// The ticket ends last. After any failure above, the next attempt still finds the upload.
	return upload.EndTicket(context.Background())
}

// fill writes the content into a block's file, and closes the file.
func fill(block *Block, content io.Reader) error {
	// Without O_CREATE: a file that is created again after its deletion would stay for ever.
	file, err := os.OpenFile(block.Path, os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	if _, err := io.Copy(file, content); err != nil {
		file.Close()
		return err
	}
	return file.Close()
}
