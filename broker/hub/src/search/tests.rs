//! Tests of queries on the in-memory hub.

use fleetline_iothub::errors::ErrorCode;

use super::*;
use crate::memory::{MemoryHub, MemoryOptions};
use crate::memory_pool::Purpose;

#[tokio::test(start_paused = true)]
async fn a_page_needs_memory_but_the_searches_of_the_hub_do_not() {
    let hub = MemoryHub::new(MemoryOptions::default());
    let node = hub.node(1);
    node.memory_pool().set_limit(Purpose::Queries, 1000);
    let account = node.memory_pool().account(Purpose::Queries);
    let others = account.charge(1000);
    let (statement, options) = (Statement::parse("SELECT * FROM devices").unwrap(), PageOptions::default());
    let refusal = page(&*node, &statement, &options).await.unwrap_err();
    assert!(
        matches!(refusal, SearchError::Refused(reply) if reply.code == ErrorCode::ThrottlingException.number())
    );
    assert_eq!(count_rows(&*node, &statement).await.unwrap(), 0);
    drop(others);
    assert!(page(&*node, &statement, &options).await.is_ok());
    assert_eq!(account.used(), 0);
}
