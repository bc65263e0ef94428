//! Requests through a node whose clock is slow.

use super::*;

const LAG_MS: u64 = 240_000;

#[tokio::test]
async fn later_upload_of_a_part_is_listed_although_its_clock_is_slow() {
    let fixture = Fixture::new();
    let id = fixture.create_upload().await;
    fixture.put_part(id, 1, source(&bytes(9, 1)), "old").await.unwrap();
    fixture.memory.set_clock_lag(LAG_MS);
    fixture.put_part(id, 1, source(&bytes(9, 2)), "new").await.unwrap();
    assert_eq!(fixture.objects.parts(&fixture.bucket, &object_name("a"), id).await.unwrap()[0].etag, "new");
}
