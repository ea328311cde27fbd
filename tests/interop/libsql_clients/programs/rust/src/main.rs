//! The ledger of ../../README.md with the crate libsql.
use libsql::{params, Builder, Connection, TransactionBehavior};
use std::{env, error::Error, io};

type Outcome<T> = Result<T, Box<dyn Error>>;

const MIGRATIONS: [&str; 2] = [include_str!("../1.sql"), include_str!("../2.sql")];

fn read_line() -> Option<String> {
    io::stdin().lines().next().map(|line| line.expect("standard input is text"))
}

async fn insert_account(db: &Connection, name: &str) -> Outcome<i64> {
    db.execute("INSERT INTO account (name) VALUES (?)", [name]).await?;
    Ok(db.last_insert_rowid())
}

async fn insert_entry(db: &Connection, account: i64, number: i64, part: &str) -> Outcome<()> {
    let sql = "INSERT INTO entry (account_id, number, part) VALUES (?, ?, ?)";
    db.execute(sql, params![account, number, part]).await?;
    Ok(())
}

async fn insert_nested(tx: &Connection, number: i64, part: &str, violates: bool) -> Outcome<()> {
    tx.execute("SAVEPOINT inner_work", ()).await?;
    insert_entry(tx, 1, number, part).await?;
    if violates && insert_account(tx, "ann").await.is_err() {
        tx.execute("ROLLBACK TO inner_work", ()).await?;
    }
    tx.execute("RELEASE inner_work", ()).await?;
    Ok(())
}

async fn transaction(db: &Connection, number: i64) -> Outcome<()> {
    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate).await?;
    insert_entry(&tx, 1, number, "first").await?;
    println!("open");
    let commits = read_line().as_deref() == Some("commit");
    let _ = insert_nested(&tx, number, "undone", true).await;
    insert_nested(&tx, number, "nested", false).await?;
    tx.execute("UPDATE account SET balance = balance + 1 WHERE id = 1", ()).await?;
    if !commits {
        tx.rollback().await?;
        return Err("rolled back".into());
    }
    Ok(tx.commit().await?)
}

async fn run(db: &Connection, line: &str) -> Outcome<String> {
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["migrate", version] => drop(db.execute_batch(MIGRATIONS[version.parse::<usize>()? - 1]).await?),
        ["account", name] => return Ok(insert_account(db, name).await?.to_string()),
        ["entry", account, number] => insert_entry(db, account.parse()?, number.parse()?, "single").await?,
        ["transaction", number] => transaction(db, number.parse()?).await?,
        ["balance"] => {
            let mut rows = db.query("SELECT balance FROM account WHERE id = 1", ()).await?;
            return Ok(rows.next().await?.ok_or("no account")?.get::<i64>(0)?.to_string());
        }
        _ => return Err("unknown command".into()),
    }
    Ok(String::new())
}

#[tokio::main]
async fn main() -> Outcome<()> {
    let token = env::var("DATABASE_TOKEN").unwrap_or_default();
    let db = Builder::new_remote(env::var("DATABASE_URL")?, token).build().await?.connect()?;
    while let Some(line) = read_line() {
        match run(&db, &line).await {
            Ok(value) => println!("ok {value}"),
            Err(error) => println!("error {}", error.to_string().replace('\n', " ")),
        }
    }
    Ok(())
}
