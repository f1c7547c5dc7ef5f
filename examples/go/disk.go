package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	pb "garbagetruck/v1"
)

// localPath returns the absolute path of a place, if this program sees the same root as the nodes.
func localPath(place *pb.Place) (string, error) {
	if place.RootId == "" {
		return "", fmt.Errorf("%s is a bucket or a worker's root, which this example does not support", place.Root)
	}
	marker, err := os.ReadFile(filepath.Join(place.Root, ".garbagetruck-fence-id"))
	if err != nil {
		return "", fmt.Errorf("this program does not see the nodes' root %s: %w", place.Root, err)
	}
	if strings.TrimSpace(string(marker)) != place.RootId {
		return "", fmt.Errorf("%s is not the nodes' root; mount their root at that path", place.Root)
	}
	return filepath.Join(place.Root, place.Path), nil
}

// requireFile returns ErrGone if nothing has this path. The nodes do not look for the file themselves.
func requireFile(local string) error {
	_, err := os.Stat(local)
	if errors.Is(err, fs.ErrNotExist) {
		return ErrGone
	}
	return err
}

// createFile creates an empty file that the root's group may read, so that another service can receive it.
func createFile(local string) error {
	if err := createFolder(filepath.Dir(local)); err != nil {
		return err
	}
	file, err := os.OpenFile(local, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o640)
	if err != nil {
		return err
	}
	defer file.Close()
	return file.Chmod(0o640) // the umask may have removed the group's permission
}

// createFolder creates a missing folder with its parent's mode. The umask's mode could lock the nodes out.
func createFolder(folder string) error {
	if _, err := os.Stat(folder); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := createFolder(filepath.Dir(folder)); err != nil {
		return err
	}
	parent, err := os.Stat(filepath.Dir(folder))
	if err != nil {
		return err
	}
	err = os.Mkdir(folder, 0o700)
	if errors.Is(err, fs.ErrExist) {
		return nil // another program was faster
	}
	if err != nil {
		return err
	}
	return os.Chmod(folder, parent.Mode())
}

// makeDurable writes a file or tree to the disk, with the folders above it, so that it survives a power failure.
func makeDurable(local, root string) error {
	err := filepath.WalkDir(local, func(each string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() || entry.Type().IsRegular() {
			return syncToDisk(each)
		}
		return nil
	})
	if err != nil {
		return err
	}
	return syncParents(local, root)
}

// syncParents writes the folders between a file and its root to the disk. Any of them may be new.
func syncParents(local, root string) error {
	for len(local) > len(filepath.Clean(root)) {
		local = filepath.Dir(local)
		if err := syncToDisk(local); err != nil {
			return err
		}
	}
	return nil
}

// syncToDisk writes a file or a folder's entries to the disk.
func syncToDisk(local string) error {
	file, err := os.Open(local)
	if err != nil {
		return err
	}
	defer file.Close()
	return file.Sync()
}
