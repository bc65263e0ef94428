//! Two builds of this store, asked for the same in turn, on clusters that stay up.
//!
//! ```text
//!   a round:   put, put   get, get     by both clusters, one right after the other; who begins is drawn
//! ```
//!
//! Machines that are shared change under a measurement: what one build cost in one minute, it cost twice in another.
//! Runs of one pair were made in the same four seconds, so only they are held against each other
//! ([`Comparison::of_pairs`](crate::compare::Comparison::of_pairs)).

use quorate_client::Client;

use crate::error::LoadError;
use crate::observer::{Nobody, Watched};
use crate::report::Run;
use crate::rng::Chance;
use crate::run::{Preparation, prepare, run};
use crate::settings::Settings;
use crate::versus::{Contest, Entrant};

/// What is asked of both. Writes without a context are left out: builds before ranges kept both values.
const REQUESTS: [Entrant; 2] = [Entrant::Put, Entrant::Get];

/// Loads two clusters and has them take turns. Pairs of runs, the first cluster's first.
///
/// Must be awaited on a `current_thread` runtime, the clients' own. `tell` hears how many rounds are done.
///
/// # Errors
/// A cluster that does not answer.
pub async fn take_turns(
    contest: &Contest,
    clusters: [(&Client, &[Watched]); 2],
    mut tell: impl FnMut(u32),
) -> Result<Vec<[Run; 2]>, LoadError> {
    let loaded = contest.settings(Entrant::Put);
    let [first, second] = clusters.map(|(client, _)| client);
    let mut items = [
        prepare(first, &loaded, Preparation::Load, &mut Nobody).await?,
        prepare(second, &loaded, Preparation::Load, &mut Nobody).await?,
    ];
    let (mut chance, mut pairs) = (Chance::new(contest.seed, 0), Vec::new());
    for round in 0..contest.rounds {
        for request in REQUESTS {
            let settings = Settings { seed: contest.seed.wrapping_add(round.into()), ..contest.settings(request) };
            let begins = chance.size(0, 1);
            let mut runs = Vec::new();
            for side in [begins, 1 - begins] {
                let (client, servers) = clusters[side];
                runs.push(run(client, &settings, &mut items[side], servers, &mut Nobody).await?);
            }
            runs.rotate_left(begins);
            pairs.extend(<[Run; 2]>::try_from(runs));
        }
        tell(round + 1);
    }
    Ok(pairs)
}
