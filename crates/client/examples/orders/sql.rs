//! The pipeline's database.

use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::Connection;

#[derive(Clone)]
pub(crate) struct Database(Arc<Mutex<Connection>>);

impl Database {
    pub(crate) fn open(path: &str) -> anyhow::Result<Database> {
        let connection = Connection::open(path)?;
        connection.execute_batch(
            "PRAGMA journal_mode = WAL;
             CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, customer TEXT NOT NULL)",
        )?;
        Ok(Database(Arc::new(Mutex::new(connection))))
    }

    /// Is idempotent, because an order can be handled twice.
    pub(crate) async fn store(&self, id: i64, customer: String) -> anyhow::Result<()> {
        let connection = Arc::clone(&self.0);
        let insert = "INSERT INTO orders VALUES (?, ?) ON CONFLICT DO NOTHING";
        tokio::task::spawn_blocking(move || connection.lock().execute(insert, (id, customer)))
            .await??;
        Ok(())
    }
}
