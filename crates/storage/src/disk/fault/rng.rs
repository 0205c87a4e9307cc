//! The fault disk's random number generator, xorshift64*. It is implemented in this crate so that a
//! seed produces the same simulated run regardless of platform and dependency versions.

/// A seeded random number generator. Not cryptographically secure.
#[derive(Clone, Debug)]
pub(super) struct Rng(u64);

impl Rng {
    /// Creates a generator. The seed is scrambled, so that adjacent seeds already differ in their
    /// first output.
    pub(super) fn new(seed: u64) -> Self {
        let mut z = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        Self((z ^ (z >> 31)).max(1))
    }

    /// Returns the next random number.
    pub(super) fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// A number below `bound`; 0 for a bound of 0.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        (self.next() >> 11) % bound.max(1)
    }

    /// Returns true with probability `tenths / 10`.
    pub(super) fn chance(&mut self, tenths: u64) -> bool {
        self.below(10) < tenths
    }

    /// Picks the share of unsynced data that survives a power loss, in tenths. Often all or none.
    pub(super) fn bias(&mut self) -> u64 {
        [0, 1, 5, 9, 10][self.below(5) as usize]
    }

    /// The generator's internal state, used to hash the disk's state.
    pub(super) fn state(&self) -> u64 {
        self.0
    }
}
