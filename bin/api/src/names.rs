//! Generates names for unnamed services.

use rand::Rng;

const ADJECTIVES: [&str; 32] = [
    "agile", "amber", "azure", "bold", "brisk", "calm", "clear", "coral", "deft", "drifting", "early",
    "eager", "fleet", "gentle", "gleaming", "hardy", "keen", "lively", "lucid", "mellow", "nimble", "pearly",
    "placid", "quick", "quiet", "roaming", "silver", "sleek", "steady", "sunlit", "swift", "tidal",
];
const NOUNS: [&str; 32] = [
    "anchovy", "bass", "bream", "capelin", "carp", "char", "cod", "dace", "dory", "eel", "goby", "grayling",
    "grouper", "haddock", "hake", "herring", "lamprey", "ling", "mackerel", "minnow", "mullet", "perch",
    "pike", "plaice", "pollack", "roach", "salmon", "smelt", "sole", "sprat", "tench", "trout",
];

/// Returns a random name such as `brisk_herring`. If `attempt` is 3 or more, appends a random
/// number to avoid collisions.
pub(super) fn generate(rng: &mut dyn Rng, attempt: u32) -> String {
    let mut pick = |from: &[&'static str]| from[rng.next_u32() as usize % from.len()];
    let (adjective, noun) = (pick(&ADJECTIVES), pick(&NOUNS));
    if attempt < 3 { format!("{adjective}_{noun}") } else { format!("{adjective}_{noun}{}", rng.next_u32()) }
}
