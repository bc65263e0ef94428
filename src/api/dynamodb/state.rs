//! The state of the DynamoDB API in one node: its access to the shards, memory budget, caches and counters.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quorate_config::server::DynamoDbConfig;
use quorate_dynamodb::{Call, Database, DecodedRequest, Session};
use quorate_frontend::{Backend, BufferKind, NodeItemStore, RetryPolicy, ShardClient};
use quorate_protocol::types::TableOwner;

use crate::memory::RequestBudget;
use crate::requester::NodeQuotas;
use crate::stats::DynamoDbStats;

/// The state that a node's DynamoDB requests and its background task share.
#[derive(Debug)]
pub struct DynamoDbShared {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) shards: Arc<ShardClient>,
    pub(crate) database: Arc<Database>,
    pub(crate) memory: RequestBudget,
    pub(crate) cors_origins: Vec<String>,
    stats: Mutex<DynamoDbStats>,
}

impl DynamoDbShared {
    /// Creates the state. `config` is `None` on a node without a DynamoDB listener.
    pub fn new(backend: Arc<dyn Backend>, config: Option<&DynamoDbConfig>) -> Arc<Self> {
        let region = config.map_or(DynamoDbConfig::REGION_DEFAULT, |config| &config.region);
        let account = config.map_or(DynamoDbConfig::ACCOUNT_DEFAULT, |config| &config.account);
        let database = Database::new(region, account);
        database.set_quotas(NodeQuotas(Arc::<dyn Backend>::downgrade(&backend)));
        Arc::new(Self {
            shards: ShardClient::new(backend.clone(), RetryPolicy::UnlessOverloaded, TableOwner::DynamoDb),
            database,
            memory: RequestBudget::new(
                backend.memory_budget(BufferKind::DynamoDbRequests),
                backend.memory().plan().overdraft_bytes,
            ),
            backend,
            cors_origins: config.map_or_default(|config| config.cors_origins.clone()),
            stats: Mutex::default(),
        })
    }

    /// Returns the caches and counters of the operations.
    pub const fn database(&self) -> &Arc<Database> {
        &self.database
    }

    /// Returns a snapshot of the counters.
    pub fn stats(&self) -> DynamoDbStats {
        DynamoDbStats {
            database: self.database.stats.clone(),
            memory_bytes: self.memory.used() as u64,
            ..self.lock_stats().clone()
        }
    }

    pub(crate) fn lock_stats(&self) -> MutexGuard<'_, DynamoDbStats> {
        self.stats.lock()
    }
}

/// Calls [`Session::start`], so that other crates share this crate's machine code for the operations.
#[inline(never)]
pub fn start_operation<'a>(session: &'a Session<'_, NodeItemStore>, request: DecodedRequest) -> Call<'a> {
    session.start(request)
}
