// The ledger of ../README.md with GORM and libsql-client-go.
package main

import (
	"bufio"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"github.com/tursodatabase/libsql-client-go/libsql"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	"gorm.io/gorm/schema"
)

type Account struct {
	ID      int
	Name    string `gorm:"uniqueIndex;not null"`
	Balance int    `gorm:"not null;default:0"`
}

// SecondAccount has a new constraint, for which GORM rebuilds the table.
type SecondAccount struct {
	ID      int
	Name    string `gorm:"uniqueIndex:idx_account_name;not null"`
	Balance int    `gorm:"not null;default:0;check:balance >= 0"`
	Note    string `gorm:"not null;default:''"`
}

func (SecondAccount) TableName() string { return "account" }

type Entry struct {
	ID        int
	AccountID int
	Account   *Account `gorm:"constraint:OnDelete:CASCADE"`
	Number    int
	Part      string
}

var input = bufio.NewScanner(os.Stdin)

func migrate(db *gorm.DB, version int) error {
	return db.Connection(func(pinned *gorm.DB) error {
		pinned = pinned.Session(&gorm.Session{})
		if version == 1 {
			return pinned.AutoMigrate(&Account{}, &Entry{})
		}
		if err := pinned.Exec("PRAGMA foreign_keys = OFF").Error; err != nil {
			return err
		}
		return pinned.AutoMigrate(&SecondAccount{})
	})
}

func transaction(tx *gorm.DB, number int) error {
	insert := func(db *gorm.DB, part string) error {
		return db.Create(&Entry{AccountID: 1, Number: number, Part: part}).Error
	}
	if err := insert(tx, "first"); err != nil {
		return err
	}
	fmt.Println("open")
	commits := input.Scan() && input.Text() == "commit"
	_ = tx.Transaction(func(inner *gorm.DB) error {
		return errors.Join(insert(inner, "undone"), inner.Create(&Account{Name: "ann"}).Error)
	})
	if err := tx.Transaction(func(inner *gorm.DB) error { return insert(inner, "nested") }); err != nil {
		return err
	}
	if err := tx.Model(&Account{ID: 1}).Update("balance", gorm.Expr("balance + 1")).Error; err != nil {
		return err
	}
	if !commits {
		return errors.New("rolled back")
	}
	return nil
}

func run(db *gorm.DB, words []string) (any, error) {
	number := func(index int) int {
		value, err := strconv.Atoi(words[index])
		if err != nil {
			log.Fatal(err)
		}
		return value
	}
	var account Account
	switch words[0] {
	case "migrate":
		return "", migrate(db, number(1))
	case "account":
		account.Name = words[1]
		err := db.Create(&account).Error
		return account.ID, err
	case "entry":
		single := db.Session(&gorm.Session{SkipDefaultTransaction: true})
		return "", single.Create(&Entry{AccountID: number(1), Number: number(2), Part: "single"}).Error
	case "transaction":
		return "", db.Transaction(func(tx *gorm.DB) error { return transaction(tx, number(1)) })
	case "balance":
		err := db.First(&account, 1).Error
		return account.Balance, err
	}
	return "", fmt.Errorf("unknown command %s", words[0])
}

func main() {
	var options []libsql.Option
	if token := os.Getenv("DATABASE_TOKEN"); token != "" {
		options = append(options, libsql.WithAuthToken(token))
	}
	connector, err := libsql.NewConnector(os.Getenv("DATABASE_URL"), options...)
	if err != nil {
		log.Fatal(err)
	}
	config := gorm.Config{Logger: logger.Discard, NamingStrategy: schema.NamingStrategy{SingularTable: true}}
	db, err := gorm.Open(sqlite.New(sqlite.Config{Conn: sql.OpenDB(connector)}), &config)
	if err != nil {
		log.Fatal(err)
	}
	for input.Scan() {
		if value, err := run(db, strings.Fields(input.Text())); err != nil {
			fmt.Println("error", strings.ReplaceAll(err.Error(), "\n", " "))
		} else {
			fmt.Println("ok", value)
		}
	}
}
