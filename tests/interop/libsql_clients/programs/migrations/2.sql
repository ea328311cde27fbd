PRAGMA foreign_keys = OFF;
BEGIN;
CREATE TABLE new_account (
    id INTEGER PRIMARY KEY,
    name TEXT NOT NULL UNIQUE,
    balance INTEGER NOT NULL DEFAULT 0,
    note TEXT NOT NULL DEFAULT ''
);
INSERT INTO new_account (id, name, balance) SELECT * FROM account;
DROP TABLE account;
ALTER TABLE new_account RENAME TO account;
PRAGMA user_version = 2;
COMMIT;
PRAGMA foreign_keys = ON;
