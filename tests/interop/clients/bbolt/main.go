// Checks a file with bbolt's own consistency checker, then empties a copy of it.
//
// The checker accepts some trees that bbolt cannot modify, such as a branch page with one child.
// Deleting every key, last key first, makes bbolt rebalance each page and exposes them.
// The program prints "BUCKET KEYS" for each bucket, and exits with code 1 if the file is invalid.
package main

import (
	"fmt"
	"log"
	"os"
	"path/filepath"

	bolt "go.etcd.io/bbolt"
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func check(tx *bolt.Tx) error {
	for err := range tx.Check() {
		return err
	}
	return nil
}

// deleteAll removes the keys of a bucket, one per transaction, and returns their number.
func deleteAll(db *bolt.DB, name string) (count int) {
	for isEmpty := false; !isEmpty; {
		must(db.Update(func(tx *bolt.Tx) error {
			cursor := tx.Bucket([]byte(name)).Cursor()
			key, _ := cursor.Last()
			if isEmpty = key == nil; isEmpty {
				return nil
			}
			count++
			return cursor.Delete()
		}))
	}
	return count
}

func main() {
	content, err := os.ReadFile(os.Args[1])
	must(err)
	directory, err := os.MkdirTemp(filepath.Dir(os.Args[1]), "bbolt")
	must(err)
	defer os.RemoveAll(directory)
	path := filepath.Join(directory, "copy.db")
	must(os.WriteFile(path, content, 0o600))
	db, err := bolt.Open(path, 0o600, &bolt.Options{NoSync: true, NoGrowSync: true})
	must(err)
	must(db.View(check))
	var names []string
	must(db.View(func(tx *bolt.Tx) error {
		return tx.ForEach(func(name []byte, _ *bolt.Bucket) error {
			names = append(names, string(name))
			return nil
		})
	}))
	for _, name := range names {
		fmt.Println(name, deleteAll(db, name))
	}
	must(db.View(check))
	must(db.Close())
}
