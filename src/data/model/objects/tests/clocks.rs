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
    assert_eq!(
        fixture.objects.parts(ObjectPath::new(&fixture.bucket, &object_name("a")), id).await.unwrap()[0].etag,
        "new"
    );
}

#[test]
fn slow_clock_does_not_shorten_the_grace_period_of_a_deleted_object() {
    let fixture = Fixture::new();
    fixture.put("a", &bytes(races::SIZE, 1)).unwrap();
    fixture.memory.set_clock_lag(LAG_MS);
    fixture.delete().unwrap();
    assert_eq!([READERS_MS - 1, 1].map(|millis| fixture.chunks_after(millis)), [1, 0]);
}
