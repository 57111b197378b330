/* Add a correction z to x, and update Adam's moments or SGD's momentum correction (`Moments` and `Drift` in cpu.py).

   z is either in memory or decoded on the fly. A resumed run switches from one to the other and must stay bit-exact,
   so both paths share the same arithmetic, which leaves the compiler no choice of which products to round. */
#include "signs.h"

/* The moments of one piece. m may be NULL. Without v, m is SGD's momentum correction. */
typedef struct { float *m; const float *v; float rate, bound, ahead, most, decay; } Moments;

/* The z of a span: either in memory, or a lookup table of its values with an index for each element. */
typedef struct { const float *z; Lanes table; const uint8_t *which; int in_table; } Pull;

/* z, and Adam's move by it. */
typedef struct { Lanes z, move; } Late;

INLINE Late late_of(Moments of, Lanes z) { return (Late){z, clamp(of.rate * z, all(of.bound))}; }

INLINE Late lanes_at(Moments of, Pull pull, int64_t k) {
    if (!pull.in_table) return late_of(of, load(pull.z + k));
    Late table = late_of(of, pull.table);
    return (Late){look_up(table.z, pull.which + k), look_up(table.move, pull.which + k)};
}

/* Of one element, in the first lane. */
INLINE Late one_at(Moments of, Pull pull, int64_t k) {
    return late_of(of, (Lanes){pull.in_table ? pull.table[pull.which[k]] : pull.z[k]});
}

/* ---- x, and a drift ---------------------------------------------------------------------------------------------- */

enum { NEITHER, DRIFT, ADAM };

/* x <- x + gamma z, and on ahead unless it is 0 then. Returns |x + gamma z| as bits, which are in the order of the
   values; infinite and NaN are above all. */
INLINE Words move_lanes(Moments of, int kind, float *x, float *u, Late late, float gamma) {
    Lanes z = late.z, moved = multiply_add(all(gamma), z, load(x));
    if (kind == ADAM) {
        store(x, multiply_add(all(of.ahead), (Lanes)((Words)late.move & (moved != 0)), moved));
    } else if (kind == DRIFT) {
        Lanes drift = load(u), ahead = multiply_add(all(of.rate), drift, of.ahead * z);
        store(x, moved + (Lanes)((Words)ahead & (moved != 0)));
        store(u, multiply_add(all(of.decay), drift, z));
    } else {
        store(x, moved);
    }
    return (Words)size_of(moved);
}

INLINE Words move_kind(Moments of, int kind, float *piece, int64_t at, Pull pull, int64_t n, float gamma) {
    float *x = piece + at, *u = kind == DRIFT ? of.m + at : x;
    Words largest = {0};
    int64_t k = 0;
    for (; k + LINE <= n; k += LINE) {
        prefetch(x + k);
        if (kind == DRIFT) prefetch(u + k);
        for (int i = 0; i < LINE; i += LANES)
            largest = larger(largest, move_lanes(of, kind, x + k + i, u + k + i, lanes_at(of, pull, k + i), gamma));
    }
    for (; k < n; k++) {
        float one_x[LANES] = {x[k]}, one_u[LANES] = {u[k]};
        largest = larger(largest, move_lanes(of, kind, one_x, one_u, one_at(of, pull, k), gamma));
        u[k] = one_u[0], x[k] = one_x[0];
    }
    return largest;
}

/* `move_lanes` for n elements of a piece; returns the largest of each lane. */
INLINE Words move_span(Moments of, float *piece, int64_t at, Pull pull, int64_t n, float gamma) {
    return of.v   ? move_kind(of, ADAM, piece, at, pull, n, gamma)
           : of.m ? move_kind(of, DRIFT, piece, at, pull, n, gamma)
                  : move_kind(of, NEITHER, piece, at, pull, n, gamma);
}

static int is_finite(Words largest) {
    int finite = 1;
    for (int i = 0; i < LANES; i++) finite &= largest[i] < (int32_t)bits_of(0x1p58f); /* else squares may overflow */
    return finite;
}

static int has_zeros(const float *x, int64_t n) {
    Words zeros = {0};
    int found = 0;
    int64_t k = 0;
    for (; k + 4 * LANES <= n; k += 4 * LANES) {
        const float *at = x + k;
        zeros |= (load(at) == 0) | (load(at + LANES) == 0) | (load(at + 2 * LANES) == 0) | (load(at + 3 * LANES) == 0);
    }
    for (; k < n; k++) found |= x[k] == 0;
    for (int i = 0; i < LANES; i++) found |= zeros[i];
    return found;
}

/* `move_span` for a block, but for the elements that stay 0, if there are any: see buckets/fused_ops.py. All callers
   run this very code on the same blocks, since the compiler chooses the order of the sum. */
static __attribute__((noinline)) Words mix_block(Moments of, float *piece, int64_t at, const float *restrict z,
                                                 const float *restrict copy, int64_t n, float gamma, float few,
                                                 float reach) {
    float *x = piece + at, off = 0;
    if (has_zeros(x, n)) {
#pragma omp simd reduction(+ : off)
        for (int64_t k = 0; k < n; k++) off += fabsf(x[k] - copy[k]);
        float most = few * (off / (float)n);
#pragma omp simd
        for (int64_t k = 0; k < n; k++) {
            float moved = x[k] + gamma * z[k], heard = fabsf(copy[k] + reach * z[k]);
            x[k] = ((x[k] == 0) & !(heard > most)) ? 0 : moved; /* also beside a NaN */
        }
        gamma = 0;
    }
    return move_span(of, piece, at, (Pull){.z = z}, n, gamma);
}

/* ---- Adam's first moment ----------------------------------------------------------------------------------------- */

INLINE Lanes pulled(Moments of, Lanes m, Lanes v, Late late) {
    Lanes root = root_of(size_of(v));
    return clamp(multiply_add(-root, late.move, m), at_least(size_of(m), of.most * root));
}

INLINE void pull_span(Moments of, int64_t at, Pull pull, int64_t n) {
    if (!of.v) return;
    float *m = of.m + at;
    const float *v = of.v + at;
    int64_t k = 0;
    for (; k + LINE <= n; k += LINE) {
        prefetch(m + k), prefetch(v + k);
        for (int i = 0; i < LINE; i += LANES)
            store(m + k + i, pulled(of, load(m + k + i), load(v + k + i), lanes_at(of, pull, k + i)));
    }
    for (; k < n; k++) m[k] = pulled(of, (Lanes){m[k]}, (Lanes){v[k]}, one_at(of, pull, k))[0];
}

/* ---- z in memory ------------------------------------------------------------------------------------------------- */

/* x <- x + gamma z for all pieces; returns whether x is finite. */
int mix(int64_t pieces, const int64_t *lengths, float *const *x, const float *const *z, const float *const *copy,
        float gamma, float few, float reach) {
    Words largest = {0};
    for (int64_t p = 0; p < pieces; p++)
        for (int64_t i = 0; i < lengths[p]; i += BLOCK) {
            int64_t n = least(BLOCK, lengths[p] - i);
            largest = larger(largest, mix_block((Moments){0}, x[p], i, z[p] + i, copy[p] + i, n, gamma, few, reach));
        }
    return is_finite(largest);
}

/* What a z that has been added to x does to the moments, and by them to x. */
void pull_moments(int64_t pieces, const int64_t *lengths, float *const *x, const float *const *z,
                  const Moments *moments) {
    for (int64_t p = 0; p < pieces; p++)
        for (int64_t i = 0; moments[p].m && i < lengths[p]; i += BLOCK) {
            int64_t n = least(BLOCK, lengths[p] - i);
            move_span(moments[p], x[p], i, (Pull){.z = z[p] + i}, n, 0);
            pull_span(moments[p], i, (Pull){.z = z[p] + i}, n);
        }
}

/* ---- z = sum_j w_j q_j, which is not stored ---------------------------------------------------------------------- */

/* Within a chunk, a sum of few messages takes few distinct values, so a lookup is faster than adding the terms. */
INLINE int fits_table(Messages q) { return q.count == 2 || (q.count == 3 && LANES == 8); }

INLINE uint8_t if_set(uint8_t bits, uint8_t bit, uint8_t value) { return -((bits & bit) == bit) & value; }

/* Bit j of an element's table index is its sign in message j. */
INLINE Pull table_of(Messages q, const Walk *span, uint8_t *restrict which) {
    static const int32_t counting[] = {0, 1, 2, 3, 4, 5, 6, 7};
    Words places;
    memcpy(&places, counting, sizeof places);
    Pull pull = {.which = which, .in_table = 1};
    for (int j = 0; j < q.count; j++) {
        Words negative = ((places >> j & 1) != 0) & INT32_MIN;
        Lanes term = (Lanes)((Words)all(q.w[j] * q.scales[j][span->chunk]) ^ negative);
        pull.table = j ? pull.table + term : term;
    }
    int64_t at = span->first + span->k, n = span->n;
    const uint8_t *a = q.bits[0] + at, *b = q.bits[1] + at, *c = q.bits[q.count - 1] + at, bit = 1 << span->plane;
    for (int64_t k = 0; k < n; k++) which[k] = if_set(a[k], bit, 1) | if_set(b[k], bit, 2);
    if (q.count == 3)
        for (int64_t k = 0; k < n; k++) which[k] |= if_set(c[k], bit, 4);
    return pull;
}

/* `mix` and `pull_moments`. */
int signs_mix(int64_t stretches, const Stretch *stretch, const int64_t *lengths, float *const *x, int64_t terms,
              const float *const *scales, const uint8_t *const *bits, const float *w, const float *const *copy,
              float few, const Moments *moments) {
    float z[BLOCK] __attribute__((aligned(4 * LINE)));
    uint8_t which[BLOCK] __attribute__((aligned(4 * LINE)));
    Messages q = {terms, scales, bits, w};
    Words largest = {0};
    int64_t done = 0, block = 0; /* elements of this block: before the span, and in all */
    int by_table = 0;
    for (Walk span = walk_through(stretches, stretch, lengths); next_chunk(&span);)
        while (next_span(&span, BLOCK - done)) {
            int64_t p = span.piece, start = span.at - done;
            if (!done) {
                block = least(BLOCK, lengths[p] - start);
                by_table = fits_table(q) && !has_zeros(x[p] + start, block);
            }
            Words found = {0};
            done = done + span.n < block ? done + span.n : 0;
            if (by_table) {
                Pull pull = table_of(q, &span, which);
                found = move_span(moments[p], x[p], span.at, pull, span.n, 1);
                pull_span(moments[p], span.at, pull, span.n);
            } else {
                decode_span(z + (span.at - start), q, &span, 0, copy[p] + span.at);
                if (done) continue;
                found = mix_block(moments[p], x[p], start, z, copy[p] + start, block, 1, few, 1);
                pull_span(moments[p], start, (Pull){.z = z}, block);
            }
            largest = larger(largest, found);
        }
    return is_finite(largest);
}
