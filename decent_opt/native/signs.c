/* Rounds of signs: compression/sign.py says what a message looks like, gossip/passes.py what is done with it.

   Memory is the limit. So each function reads a vector once, and every loop that computes has more read meanwhile. */
#include "lanes.h"

#define LINE 16 /* elements of a cache line */
#define INLINE static inline __attribute__((always_inline)) /* so that constant arguments cost nothing */

/* Have the same place of the next block read, into the second cache: the first is full. */
INLINE void prefetch(const float *x) { __builtin_prefetch((const void *)((uintptr_t)x + 4 * BLOCK), 0, 2); }

INLINE float sum_of(Lanes v) {
#ifdef __AVX2__
    __m128 four = _mm256_castps256_ps128(v) + _mm256_extractf128_ps(v, 1), two = four + _mm_movehl_ps(four, four);
    return two[0] + two[1];
#else
    return v[0] + v[2] + (v[1] + v[3]);
#endif
}

/* ---- where an element is, in the pieces and in a message -------------------------------------------------------- */

typedef struct { int64_t segments, rows, width; } Stretch; /* compression/chunks.py */

/* Bit b of byte k is the sign of element b K + k of a segment, whose bytes begin at `first`: `plane` is b. */
typedef struct { int64_t piece, at, first, K, k; int plane; } Place;

INLINE void begin_segment(Place *place, const Stretch *s) {
    place->first += place->K;
    place->K = (s->rows * s->width + 7) / 8, place->k = 0, place->plane = 0;
}

/* How many of the next `most` elements lie side by side in both. */
INLINE int64_t together(Place *place, const int64_t *lengths, int64_t most) {
    while (place->at == lengths[place->piece]) place->piece++, place->at = 0;
    if (place->k == place->K) place->plane++, place->k = 0;
    return least(most, least(lengths[place->piece] - place->at, place->K - place->k));
}

INLINE void advance(Place *place, int64_t n) { place->at += n, place->k += n; }

/* ---- decoding ---------------------------------------------------------------------------------------------------- */

/* What a bit of the plane says: `value`, or the negative of it. */
static inline float signed_by(uint8_t bits, int plane, float value) {
    return float_of(bits_of(value) ^ ((uint32_t)bits << (31 - plane) & 0x80000000));
}

#ifdef __AVX2__
/* The same for eight bytes. A compiler would widen them in two steps. */
static inline Lanes lanes_signed_by(const uint8_t *bits, int plane, float value) {
    __m256i wide = _mm256_cvtepu8_epi32(_mm_loadl_epi64((const __m128i *)bits));
    __m256i signs = _mm256_sllv_epi32(wide, _mm256_set1_epi32(31 - plane)) & _mm256_set1_epi32(INT32_MIN);
    return (Lanes)(signs ^ _mm256_set1_epi32(bits_of(value)));
}
#endif

/* Up to four messages at a time: a worker's own and those of three neighbours. */
typedef struct { const uint8_t *bits[4]; float value[4]; } Terms;

/* sum <- the terms, plus sum if it `adds`; returns ||sum||^2. What follows `read` is prefetched. */
INLINE float sum_terms(float *restrict sum, const Terms *of, int terms, int64_t n, int plane, int adds,
                       const float *read) {
    float square = 0;
    int64_t done = 0;
#ifdef __AVX2__
    Lanes squares[2] = {{0}};
    for (; done + LINE <= n; done += LINE) {
        prefetch(read + done);
        for (int i = 0; i < 2; i++) {
            int64_t k = done + i * LANES;
            Lanes total = lanes_signed_by(of->bits[0] + k, plane, of->value[0]);
            if (adds) total += load(sum + k);
            for (int j = 1; j < terms; j++) total += lanes_signed_by(of->bits[j] + k, plane, of->value[j]);
            store(sum + k, total);
            squares[i] += total * total;
        }
    }
    square = sum_of(squares[0] + squares[1]);
    if (done == n) return square;
#endif
#pragma omp simd reduction(+ : square)
    for (int64_t k = done; k < n; k++) {
        float total = signed_by(of->bits[0][k], plane, of->value[0]);
        if (adds) total += sum[k];
        for (int j = 1; j < terms; j++) total += signed_by(of->bits[j][k], plane, of->value[j]);
        sum[k] = total;
        square += total * total;
    }
    return square;
}

typedef struct { int64_t count; const float *const *scales; const uint8_t *const *bits; const float *w; } Messages;

/* The same with sum_j w_j q_j of the next n elements, which are of this chunk. */
INLINE float decode_span(float *sum, Messages q, const Place *place, int64_t chunk, int64_t n, int adds,
                         const float *read) {
    float square = 0;
    if (!q.count && !adds) memset(sum, 0, n * sizeof(float));
    for (int64_t j = 0; j < q.count; j += 4, adds = 1) {
        Terms of;
        int64_t terms = least(4, q.count - j);
        for (int i = 0; i < 4; i++) {
            int64_t term = j + least(i, terms - 1);
            of.bits[i] = q.bits[term] + place->first + place->k, of.value[i] = q.w[term] * q.scales[term][chunk];
        }
        if (terms == 1) square = sum_terms(sum, &of, 1, n, place->plane, adds, read);
        else if (terms == 2) square = sum_terms(sum, &of, 2, n, place->plane, adds, read);
        else if (terms == 3) square = sum_terms(sum, &of, 3, n, place->plane, adds, read);
        else square = sum_terms(sum, &of, 4, n, place->plane, adds, read);
    }
    return square;
}

/* sum <- sum + sum_j w_j q_j; returns its new ||sum||^2, if there is a message. */
double signs_add(int64_t stretches, const Stretch *stretch, const int64_t *lengths, float *const *sum, int64_t terms,
                 const float *const *scales, const uint8_t *const *bits, const float *w) {
    double total = 0;
    int64_t chunk = 0;
    Place place = {0};
    for (const Stretch *s = stretch; s < stretch + stretches; s++)
        for (int64_t segment = 0; segment < s->segments; segment++) {
            begin_segment(&place, s);
            for (int64_t row = 0; row < s->rows; row++, chunk++)
                for (int64_t left = s->width, n; left; left -= n, advance(&place, n)) {
                    n = together(&place, lengths, least(left, BLOCK));
                    float *z = sum[place.piece] + place.at;
                    total += decode_span(z, (Messages){terms, scales, bits, w}, &place, chunk, n, 1, z);
                }
        }
    return total;
}

/* ---- encoding ---------------------------------------------------------------------------------------------------- */

typedef struct { float size, error, square; } Sums; /* of |x - copy|, (x - copy)^2 and x^2 */

INLINE Sums encode_span(const float *x, const float *copy, uint8_t *restrict bits, int64_t n, int plane) {
    uint8_t keep = plane ? 0xFF : 0; /* the first plane finds what was in the buffer before */
    float size = 0, error = 0, square = 0;
    int64_t done = 0;
#ifdef __AVX2__
    Lanes sizes[2] = {{0}}, errors[2] = {{0}}, squares[2] = {{0}};
    for (; done + 4 * LANES <= n; done += 4 * LANES) {
        __m256i d[4];
        for (int i = 0; i < 4; i++) {
            int64_t k = done + i * LANES;
            if (i % 2) prefetch(x + k), prefetch(copy + k);
            Lanes own = load(x + k), off = own - load(copy + k);
            d[i] = (__m256i)off;
            sizes[i % 2] += (Lanes)(d[i] & _mm256_set1_epi32(INT32_MAX));
            errors[i % 2] += off * off, squares[i % 2] += own * own;
        }
        /* Packing with saturation keeps the signs. It works on the halves of a register, and so mixes their order. */
        __m256i bytes = _mm256_packs_epi16(_mm256_packs_epi32(d[0], d[1]), _mm256_packs_epi32(d[2], d[3]));
        bytes = _mm256_permutevar8x32_epi32(bytes, _mm256_setr_epi32(0, 4, 1, 5, 2, 6, 3, 7));
        bytes = _mm256_cmpgt_epi8(_mm256_setzero_si256(), bytes) & _mm256_set1_epi8((char)(1 << plane));
        __m256i *to = (__m256i *)(bits + done);
        _mm256_storeu_si256(to, bytes | (_mm256_loadu_si256(to) & _mm256_set1_epi8((char)keep)));
    }
    size = sum_of(sizes[0] + sizes[1]), error = sum_of(errors[0] + errors[1]), square = sum_of(squares[0] + squares[1]);
    if (done == n) return (Sums){size, error, square}; /* to set up the next loop takes as long as a short chunk */
#endif
#pragma omp simd reduction(+ : size, error, square)
    for (int64_t k = done; k < n; k++) {
        float off = x[k] - copy[k];
        size += fabsf(off), error += off * off, square += x[k] * x[k];
        bits[k] = (bits[k] & keep) | (uint8_t)(bits_of(off) >> 31 << plane);
    }
    return (Sums){size, error, square};
}

/* q = Q(x - copy) into (scales, bits); copy <- copy + q if it moves. norms: ||x - copy||^2 before, ||x||^2.
   From the first chunk on that is not finite the message says 0, and copies stay. A `copy` of NULL is 0 for good. */
void signs_encode(int64_t stretches, const Stretch *stretch, const int64_t *lengths, const float *const *x,
                  float *const *copy, float *scales, uint8_t *bits, float gain, int moves, double *norms) {
    static float zeros[BLOCK];
    double error = 0, square = 0;
    Place place = {0};
    for (const Stretch *s = stretch; s < stretch + stretches; s++)
        for (int64_t segment = 0; segment < s->segments; segment++) {
            begin_segment(&place, s);
            for (int64_t row = 0; row < s->rows; row++, scales++) {
                Place begin = place;
                double size = 0;
                for (int64_t left = s->width, n; left; left -= n, advance(&place, n)) {
                    n = together(&place, lengths, least(left, BLOCK));
                    Sums sums = encode_span(x[place.piece] + place.at, copy ? copy[place.piece] + place.at : zeros,
                                            bits + place.first + place.k, n, place.plane);
                    size += sums.size, error += sums.error, square += sums.square;
                }
                *scales = isfinite(error) ? gain * (float)(size / (double)s->width) : 0;
                for (int64_t left = copy && moves ? s->width : 0, n; left; left -= n, advance(&begin, n)) {
                    n = together(&begin, lengths, left);
                    Terms own = {{bits + begin.first + begin.k}, {*scales}};
                    sum_terms(copy[begin.piece] + begin.at, &own, 1, n, begin.plane, 1, zeros);
                }
            }
        }
    norms[0] = error, norms[1] = square;
}

/* ---- mixing ------------------------------------------------------------------------------------------------------ */

/* Of a piece. m may be NULL; without v it is a drift. */
typedef struct { float *m; const float *v; float rate, bound, ahead, most, decay; } Moments;

/* |x| as bits, which are in the order of the values, and need no branch; infinite and NaN are above all. */
INLINE uint32_t size_of(float x) { return bits_of(x) & 0x7FFFFFFF; }
INLINE uint32_t larger(uint32_t a, uint32_t b) { return a > b ? a : b; }

/* x with a size of at most `bound`. */
INLINE float clamp(float x, uint32_t bound) {
    return float_of((size_of(x) < bound ? size_of(x) : bound) | (bits_of(x) & 0x80000000));
}

/* x <- x + gamma pull, and what `Moments` or `Drift` in calls.py says, by which x stays where it is 0 then. Returns
   the largest |x| as bits. m and v are those of `of` at this place, or NULL. */
INLINE uint32_t move_span(Moments of, float *restrict x, float *restrict m, const float *restrict v,
                          const float *restrict pull, int64_t n, float gamma, int has_m, int has_v) {
    uint32_t largest = 0;
    for (int64_t k = 0; k < n; k++) {
        float moved = x[k] + gamma * pull[k];
        uint32_t moves = (moved == 0) - 1u; /* a mask: with a branch the loop is not vectorised */
        largest = larger(largest, size_of(moved));
        if (has_v) {
            float move = clamp(of.rate * pull[k], bits_of(of.bound)), root = sqrtf(fabsf(v[k]));
            m[k] = clamp(m[k] - root * move, larger(size_of(m[k]), bits_of(of.most * root)));
            moved += of.ahead * float_of(bits_of(move) & moves);
        } else if (has_m) {
            moved += float_of(bits_of(of.rate * m[k] + of.ahead * pull[k]) & moves);
            m[k] = of.decay * m[k] + pull[k];
        }
        x[k] = moved;
    }
    return largest;
}

#define SPAN (2 * LINE) /* elements between two prefetches */

INLINE uint32_t move_spans(Moments of, float *x, int64_t at, const float *pull, int64_t n, float gamma, int has_m,
                           int has_v) {
    uint32_t largest = 0;
    for (int64_t k = 0; k < n; k += SPAN) {
        float *m = has_m ? of.m + at + k : NULL;
        const float *v = has_v ? of.v + at + k : NULL;
        for (int line = 0; line < SPAN; line += LINE) {
            if (has_m) prefetch(m + line);
            if (has_v) prefetch(v + line);
        }
        largest = larger(largest, k + SPAN <= n ? move_span(of, x + at + k, m, v, pull + k, SPAN, gamma, has_m, has_v)
                                                : move_span(of, x + at + k, m, v, pull + k, n - k, gamma, has_m, has_v));
    }
    return largest;
}

/* The same for a block of a piece; returns whether x is finite. All callers run this very code on the same blocks, so
   that a resumed run has the same bits. */
static __attribute__((noinline)) int move_block(Moments of, float *x, int64_t at, const float *pull, int64_t n,
                                                float gamma) {
    uint32_t largest = of.v   ? move_spans(of, x, at, pull, n, gamma, 1, 1)
                       : of.m ? move_spans(of, x, at, pull, n, gamma, 1, 0)
                              : move_spans(of, x, at, pull, n, gamma, 0, 0);
    return largest < bits_of(0x1p58f); /* else the squares of a block may overflow */
}

/* The same, but for the elements that stay 0, if there are any: see gossip/passes.py. */
static int mix_block(Moments of, float *piece, int64_t at, const float *restrict pull, const float *restrict copy,
                     int64_t n, float gamma, float few, float reach) {
    float *x = piece + at, off = 0;
    int zeros = 0;
    for (int64_t k = 0; k < n; k++) zeros |= x[k] == 0;
    if (!zeros) return move_block(of, piece, at, pull, n, gamma);
#pragma omp simd reduction(+ : off)
    for (int64_t k = 0; k < n; k++) off += fabsf(x[k] - copy[k]);
    float most = few * (off / (float)n);
#pragma omp simd
    for (int64_t k = 0; k < n; k++) {
        float moved = x[k] + gamma * pull[k], heard = fabsf(copy[k] + reach * pull[k]);
        x[k] = (x[k] == 0) & (heard <= most) ? 0 : moved;
    }
    return move_block(of, piece, at, pull, n, 0);
}

/* x <- x + gamma pull for all pieces; returns whether x is finite. */
int mix(int64_t pieces, const int64_t *lengths, float *const *x, const float *const *pull, const float *const *copy,
        float gamma, float few, float reach) {
    int finite = 1;
    for (int64_t p = 0; p < pieces; p++)
        for (int64_t i = 0; i < lengths[p]; i += BLOCK) {
            int64_t n = least(BLOCK, lengths[p] - i);
            finite &= mix_block((Moments){0}, x[p], i, pull[p] + i, copy[p] + i, n, gamma, few, reach);
        }
    return finite;
}

/* What a pull that has been added to x does to the moments, and by them to x. */
void pull_moments(int64_t pieces, const int64_t *lengths, float *const *x, const float *const *pull,
                  const Moments *moments) {
    for (int64_t p = 0; p < pieces; p++)
        for (int64_t i = 0; moments[p].m && i < lengths[p]; i += BLOCK)
            move_block(moments[p], x[p], i, pull[p] + i, least(BLOCK, lengths[p] - i), 0);
}

/* `mix` and `pull_moments` with a pull of sum_j w_j q_j, which is not stored. */
int signs_mix(int64_t stretches, const Stretch *stretch, const int64_t *lengths, float *const *x, int64_t terms,
              const float *const *scales, const uint8_t *const *bits, const float *w, const float *const *copy,
              float few, const Moments *moments) {
    float pull[BLOCK] __attribute__((aligned(4 * LINE)));
    int finite = 1;
    int64_t chunk = 0, filled = 0; /* `filled`: elements of `pull` that are still to be added */
    Place place = {0};
    for (const Stretch *s = stretch; s < stretch + stretches; s++)
        for (int64_t segment = 0; segment < s->segments; segment++) {
            begin_segment(&place, s);
            for (int64_t row = 0; row < s->rows; row++, chunk++)
                for (int64_t left = s->width, n; left; left -= n, advance(&place, n)) {
                    n = together(&place, lengths, least(left, BLOCK - filled));
                    int64_t p = place.piece, at = place.at - filled;
                    decode_span(pull + filled, (Messages){terms, scales, bits, w}, &place, chunk, n, 0, x[p] + place.at);
                    if ((filled += n) == BLOCK || place.at + n == lengths[p]) {
                        finite &= mix_block(moments[p], x[p], at, pull, copy[p] + at, filled, 1, few, 1);
                        filled = 0;
                    }
                }
        }
    return finite;
}
