/* What a round does to every element, in as few passes over memory as possible.

   Plain C, called through ctypes (calls.py); gossip/ has the same steps in torch, which are the reference. A bucket's
   vector lies in pieces: `lengths` are their elements, and x[p], copy[p], ... where piece p begins.

   Sums are sums of float32 within a short stretch, and of doubles from there on. */
#include <math.h>
#include <stdint.h>
#include <string.h>

#define BLOCK 2048 /* elements that stay in the first cache while two loops go over them */
#ifdef __AVX2__
#include <immintrin.h>
#define LANES 8 /* elements of a register */
#else
#define LANES 4
#endif

typedef float Lanes __attribute__((vector_size(4 * LANES)));

static inline int64_t least(int64_t a, int64_t b) { return a < b ? a : b; }
static inline uint32_t bits_of(float x) { uint32_t u; memcpy(&u, &x, 4); return u; }
static inline Lanes load(const float *x) { Lanes v; memcpy(&v, x, sizeof v); return v; }
static inline void store(float *x, Lanes v) { memcpy(x, &v, sizeof v); }
static inline float float_of(uint32_t u) { float x; memcpy(&x, &u, 4); return x; }

/* ||x||^2, in four sums: with one, each addition would wait for the one before. */
static float square_of(const float *x, int64_t n) {
    Lanes sums[4] = {{0}};
    float square = 0;
    int64_t k = 0;
    for (; k + 4 * LANES <= n; k += 4 * LANES)
        for (int i = 0; i < 4; i++) sums[i] += load(x + k + i * LANES) * load(x + k + i * LANES);
    for (; k < n; k++) square += x[k] * x[k];
    Lanes sum = sums[0] + sums[1] + (sums[2] + sums[3]);
    for (int i = 0; i < LANES; i++) square += sum[i];
    return square;
}

/* ---- dense messages ------------------------------------------------------------------------------------------- */

/* The sum of a message's 8-byte words, modulo 2^64; and what is left over, byte by byte (gossip/message.py). */
uint64_t checksum(const uint8_t *bytes, int64_t n) {
    uint64_t sum = 0, rest = 0;
    for (int64_t i = 0; i < n / 8; i++) { uint64_t word; memcpy(&word, bytes + 8 * i, 8); sum += word; }
    for (int64_t i = n / 8 * 8; i < n; i++) rest += bytes[i];
    return sum ^ rest;
}

/* out <- x, all pieces one after the other, and its checksum. Returns whether all values are finite. */
int gather(int64_t pieces, const int64_t *lengths, const float *const *x, float *out, uint64_t *sum) {
    uint32_t most = 0; /* the largest |x| as bits, which are in the order of the values; infinite and NaN above all */
    int64_t end = 0, summed = 0; /* of `out`, in elements */
    *sum = 0;
    for (int64_t p = 0; p < pieces; p++)
        for (int64_t i = 0; i < lengths[p]; i += BLOCK) {
            int64_t n = least(BLOCK, lengths[p] - i);
            const float *from = x[p] + i;
            float *to = out + end;
            for (int64_t k = 0; k < n; k++) {
                uint32_t size = bits_of(from[k]) & 0x7FFFFFFF;
                most = size > most ? size : most;
                to[k] = from[k];
            }
            end += n;
            *sum += checksum((uint8_t *)(out + summed), (end - summed) / 2 * 8); /* whole words only */
            summed += (end - summed) / 2 * 2;
        }
    *sum ^= checksum((uint8_t *)(out + summed), 4 * (end - summed));
    return most < 0x7F800000;
}

/* x <- sum_j w_j q_j, or, where x has changed since it was sent, x <- x + (sum_j w_j q_j - sent).
   A q_j that is NULL is x itself, and so is `sent`. Returns ||sum_j w_j q_j - sent||^2. */
double average(int64_t pieces, const int64_t *lengths, float *const *x, int64_t terms, const float *const *q,
               const float *w, const float *sent) {
    double total = 0;
    int64_t done = 0; /* elements of earlier pieces */
    for (int64_t p = 0; p < pieces; done += lengths[p++]) {
        float *own = x[p];
        int64_t i = 0;
        while (i + LANES <= lengths[p]) {
            Lanes moved = {0};
            for (int64_t end = least(i + BLOCK, lengths[p]); i + LANES <= end; i += LANES) {
                Lanes mean = {0}, now = load(own + i), before = sent ? load(sent + done + i) : now;
                for (int64_t j = 0; j < terms; j++) mean += w[j] * (q[j] ? load(q[j] + done + i) : now);
                Lanes move = mean - before;
                moved += move * move;
                store(own + i, sent ? now + move : mean);
            }
            for (int k = 0; k < LANES; k++) total += moved[k];
        }
        for (; i < lengths[p]; i++) {
            float mean = 0, now = own[i], before = sent ? sent[done + i] : now;
            for (int64_t j = 0; j < terms; j++) mean += w[j] * (q[j] ? q[j][done + i] : now);
            float move = mean - before;
            total += move * move;
            own[i] = sent ? now + move : mean;
        }
    }
    return total;
}

/* ---- random numbers: compression/philox.py says what they are ------------------------------------------------- */

/* Four numbers in [0, 1) from each of the counters 0, 1, ... */
void uniform(uint64_t seed, int64_t counters, float *out) {
    const uint32_t low = (uint32_t)seed, high = (uint32_t)(seed >> 32);
#pragma omp simd
    for (int64_t i = 0; i < counters; i++) {
        uint32_t c0 = (uint32_t)i, c1 = 0, c2 = 0, c3 = 0, k0 = low, k1 = high;
        for (int round = 0; round < 10; round++, k0 += 0x9E3779B9, k1 += 0xBB67AE85) {
            uint64_t a = 0xD2511F53ull * c0, b = 0xCD9E8D57ull * c2;
            c0 = (uint32_t)(b >> 32) ^ c1 ^ k0, c1 = (uint32_t)b;
            c2 = (uint32_t)(a >> 32) ^ c3 ^ k1, c3 = (uint32_t)a;
        }
        out[4 * i] = (int32_t)(c0 >> 8) * 0x1p-24f; /* by way of int32, which has an instruction */
        out[4 * i + 1] = (int32_t)(c1 >> 8) * 0x1p-24f;
        out[4 * i + 2] = (int32_t)(c2 >> 8) * 0x1p-24f;
        out[4 * i + 3] = (int32_t)(c3 >> 8) * 0x1p-24f;
    }
}

/* An element of each of `strata` equal parts of a circle of n elements that is turned (compression/randk.py). */
void choose(int64_t n, int64_t strata, int64_t turn, const float *uniform, int64_t *places) {
    int64_t begin = 0, rest = 0; /* begin = i n / strata, and the remainder of that division */
    for (int64_t i = 0; i < strata; i++) {
        int64_t length = n / strata;
        rest += n % strata;
        if (rest >= strata) rest -= strata, length++;
        int64_t place = begin + (int64_t)((double)uniform[i] * (double)length) + turn;
        places[i] = place < n ? place : place - n;
        begin += length;
    }
}

/* ---- signs: compression/sign.py says what a message looks like ------------------------------------------------- */

typedef struct { int64_t segments, rows, width; } Stretch; /* compression/chunks.py */
typedef struct { int64_t piece, at; } Place;               /* of an element in the pieces */

/* How many of the next `most` elements lie side by side. */
static inline int64_t together(Place *place, const int64_t *lengths, int64_t most) {
    while (place->at == lengths[place->piece]) *place = (Place){place->piece + 1, 0};
    return least(most, lengths[place->piece] - place->at);
}

/* Bit b of byte k is the sign of element b K + k of a segment: `plane` is b, and `bits` begins at k. */
static void encode_span(const float *restrict x, float *restrict copy, uint8_t *restrict bits, int64_t n, int plane,
                        float scale, int moves) {
    uint8_t keep = plane ? 0xFF : 0; /* the first plane finds what was in the buffer before */
    for (int64_t k = 0; k < n; k++) {
        uint32_t sign = bits_of(x[k] - copy[k]) & 0x80000000;
        if (moves) copy[k] += float_of(bits_of(scale) | sign);
        bits[k] = (bits[k] & keep) | (uint8_t)(sign >> 31 << plane);
    }
}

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

/* `terms` is a constant where this is inlined. */
static inline __attribute__((always_inline)) void add_terms(float *restrict sum, const uint8_t *const *bits, int64_t n,
                                                            int plane, const float *value, int terms) {
    const uint8_t *restrict a = bits[0], *restrict b = bits[1], *restrict c = bits[2], *restrict d = bits[3];
    float u = value[0], v = value[1], w = value[2], x = value[3];
    int64_t k = 0;
#ifdef __AVX2__
    for (; k + LANES <= n; k += LANES) {
        Lanes total = load(sum + k) + lanes_signed_by(a + k, plane, u);
        if (terms > 1) total += lanes_signed_by(b + k, plane, v);
        if (terms > 2) total += lanes_signed_by(c + k, plane, w);
        if (terms > 3) total += lanes_signed_by(d + k, plane, x);
        store(sum + k, total);
    }
#endif
    for (; k < n; k++) {
        float total = sum[k] + signed_by(a[k], plane, u);
        if (terms > 1) total += signed_by(b[k], plane, v);
        if (terms > 2) total += signed_by(c[k], plane, w);
        if (terms > 3) total += signed_by(d[k], plane, x);
        sum[k] = total;
    }
}

/* Up to four messages at a time: a worker's own and those of three neighbours. */
static void decode_span(float *sum, const uint8_t *const bits[4], int64_t n, int plane, const float value[4],
                        int64_t terms) {
    if (terms == 1) add_terms(sum, bits, n, plane, value, 1);
    else if (terms == 2) add_terms(sum, bits, n, plane, value, 2);
    else if (terms == 3) add_terms(sum, bits, n, plane, value, 3);
    else add_terms(sum, bits, n, plane, value, 4);
}

/* x <- x + gamma pull, but for the elements that stay 0, if there are any: see gossip/passes.py. Returns ||x||^2. */
static float mix_block(float *restrict x, const float *restrict pull, const float *restrict copy, int64_t n, float gamma,
                       float few, float reach) {
    int zeros = 0;
    float off = 0;
    for (int64_t k = 0; k < n; k++) zeros |= x[k] == 0;
    if (zeros) {
#pragma omp simd reduction(+ : off)
        for (int64_t k = 0; k < n; k++) off += fabsf(x[k] - copy[k]);
        float most = few * (off / (float)n);
#pragma omp simd
        for (int64_t k = 0; k < n; k++) {
            float moved = x[k] + gamma * pull[k], heard = fabsf(copy[k] + reach * pull[k]);
            x[k] = (x[k] == 0) & (heard <= most) ? 0 : moved;
        }
    } else
        for (int64_t k = 0; k < n; k++) x[k] += gamma * pull[k];
    return square_of(x, n);
}

/* The same for all pieces. */
double mix(int64_t pieces, const int64_t *lengths, float *const *x, const float *const *pull, const float *const *copy,
           float gamma, float few, float reach) {
    double total = 0;
    for (int64_t p = 0; p < pieces; p++)
        for (int64_t i = 0; i < lengths[p]; i += BLOCK)
            total += mix_block(x[p] + i, pull[p] + i, copy[p] + i, least(BLOCK, lengths[p] - i), gamma, few, reach);
    return total;
}

/* Of a piece. m may be NULL; without v it is a drift. */
typedef struct { float *m; const float *v; float rate, bound, ahead, most, decay; } Moments;

/* x with a size of at most that of `bound`, which is bits: so it needs no branch. */
static inline float clamp(float x, uint32_t bound) {
    uint32_t size = bits_of(x) & 0x7FFFFFFF;
    return float_of((size < bound ? size : bound) | (bits_of(x) & 0x80000000));
}

/* What `Moments` or `Drift` in calls.py says, from `begin` on; x stays where it is 0. Both callers run this very code
   on the same blocks, so that a resumed run has the same bits. */
static __attribute__((noinline)) void pull_block(Moments of, float *piece, int64_t begin, const float *restrict pull,
                                                 int64_t n) {
    if (!of.m) return;
    float *restrict m = of.m + begin, *restrict x = piece + begin;
    if (!of.v) {
        for (int64_t k = 0; k < n; k++) {
            x[k] += float_of(bits_of(of.rate * m[k] + of.ahead * pull[k]) & ((x[k] == 0) - 1u));
            m[k] = of.decay * m[k] + pull[k];
        }
        return;
    }
    const float *restrict v = of.v + begin;
    for (int64_t k = 0; k < n; k++) {
        float move = clamp(of.rate * pull[k], bits_of(of.bound)), root = sqrtf(fabsf(v[k]));
        uint32_t own = bits_of(m[k]) & 0x7FFFFFFF, most = bits_of(of.most * root);
        m[k] = clamp(m[k] - root * move, own > most ? own : most);
        x[k] += of.ahead * float_of(bits_of(move) & ((x[k] == 0) - 1u));
    }
}

/* The same for all pieces. */
void pull_moments(int64_t pieces, const int64_t *lengths, float *const *x, const float *const *pull,
                  const Moments *moments) {
    for (int64_t p = 0; p < pieces; p++)
        for (int64_t i = 0; i < lengths[p]; i += BLOCK)
            pull_block(moments[p], x[p], i, pull[p] + i, least(BLOCK, lengths[p] - i));
}

/* q = Q(x - copy) into (scales, bits); copy <- copy + q if it moves. norms: ||x - copy||^2 before, ||x||^2.
   From the first chunk on that is not finite the message says 0, and copies stay. A `copy` of NULL is 0 for good. */
void signs_encode(int64_t stretches, const Stretch *stretch, const int64_t *lengths, const float *const *x,
                  float *const *copy, float *scales, int64_t chunks, uint8_t *bits, float gain, int moves,
                  double *norms) {
    static float zeros[BLOCK];
    float *end = scales + chunks;
    int finite = 1;
    Place begin = {0, 0};
    norms[0] = norms[1] = 0;
    for (const Stretch *s = stretch; s < stretch + stretches; s++) {
        int64_t K = (s->rows * s->width + 7) / 8;
        for (int64_t segment = 0; segment < s->segments; segment++, bits += K)
            for (int64_t element = 0; element < s->rows * s->width;) {
                Place place = begin;
                double total = 0, error = 0;
                for (int64_t left = s->width, n; left; left -= n, place.at += n) {
                    n = together(&place, lengths, least(left, BLOCK));
                    const float *a = x[place.piece] + place.at, *b = copy ? copy[place.piece] + place.at : zeros;
                    float size = 0, difference = 0, square = 0;
#pragma omp simd reduction(+ : size, difference, square)
                    for (int64_t k = 0; k < n; k++) {
                        float d = a[k] - b[k];
                        size += fabsf(d);
                        difference += d * d;
                        square += a[k] * a[k];
                    }
                    total += size;
                    error += difference;
                    norms[1] += square;
                }
                norms[0] += error;
                if (finite && !isfinite(error)) {
                    memset(scales, 0, (end - scales) * sizeof(float));
                    finite = 0;
                }
                if (!finite) {
                    begin = place;
                    element += s->width;
                    continue;
                }
                *scales = gain * (float)(total / (double)s->width);
                for (int64_t left = s->width, n; left; left -= n, begin.at += n, element += n) {
                    n = least(together(&begin, lengths, least(left, BLOCK)), K - element % K);
                    encode_span(x[begin.piece] + begin.at, copy ? copy[begin.piece] + begin.at : zeros,
                                bits + element % K, n, element / K, *scales, copy && moves);
                }
                scales++;
            }
    }
}

/* Have the next block read while signs are decoded, which needs no memory. Into the second cache: the first is full. */
static inline void prefetch(const float *x, int64_t n) {
    for (int64_t k = 0; k < n; k += 16) __builtin_prefetch(x + BLOCK + k, 0, 2);
}

/* sum <- sum + sum_j w_j q_j; returns its new ||sum||^2. With `copy` sum is x, and moves as in `mix`;
   `moments`, if there are any, are pulled by the same. */
double signs_add(int64_t stretches, const Stretch *stretch, const int64_t *lengths, float *const *sum, int64_t terms,
                 const float *const *scales, const uint8_t *const *bits, const float *w, const float *const *copy,
                 float few, const Moments *moments) {
    double total = 0;
    float pull[BLOCK];
    int64_t chunk = 0, byte = 0, filled = 0; /* `filled`: elements of `pull` that are still to be added */
    Place place = {0, 0};
    for (const Stretch *s = stretch; s < stretch + stretches; s++) {
        int64_t K = (s->rows * s->width + 7) / 8;
        for (int64_t segment = 0; segment < s->segments; segment++, byte += K)
            for (int64_t element = 0; element < s->rows * s->width; chunk++)
                for (int64_t left = s->width, n; left; left -= n, place.at += n, element += n) {
                    n = least(together(&place, lengths, least(left, BLOCK - filled)), K - element % K);
                    float *z = sum[place.piece] + place.at;
                    if (copy) {
                        prefetch(z, n);
                        if (moments && moments[place.piece].m) prefetch(moments[place.piece].m + place.at, n);
                        if (moments && moments[place.piece].v) prefetch(moments[place.piece].v + place.at, n);
                        z = memset(pull + filled, 0, n * sizeof(float));
                    }
                    for (int64_t j = 0; j < terms; j += 4) {
                        const uint8_t *some[4];
                        float value[4];
                        for (int i = 0; i < 4; i++) {
                            int64_t term = least(j + i, terms - 1);
                            some[i] = bits[term] + byte + element % K;
                            value[i] = w[term] * scales[term][chunk];
                        }
                        decode_span(z, some, n, element / K, value, least(4, terms - j));
                    }
                    if (!copy) total += square_of(z, n);
                    else if ((filled += n) == BLOCK || place.at + n == lengths[place.piece]) {
                        int64_t begin = place.at + n - filled;
                        total += mix_block(sum[place.piece] + begin, pull, copy[place.piece] + begin, filled, 1, few, 1);
                        if (moments) pull_block(moments[place.piece], sum[place.piece], begin, pull, filled);
                        filled = 0;
                    }
                }
    }
    return total;
}

/* ---- Adam's second moment with a common model: rounds/mean_square.py -------------------------------------------- */

void add_squares(int64_t pieces, const int64_t *lengths, float *const *second, const float *const *first,
                 const float *const *gradient, float of_v, float of_m, float of_g) {
    for (int64_t p = 0; p < pieces; p++) {
        const float *restrict m = first[p], *restrict g = gradient[p];
        float *restrict v = second[p];
        for (int64_t k = 0; k < lengths[p]; k++) {
            float change = of_g * g[k] * g[k] + 1e-37f;
            uint32_t kept = bits_of(change) & ((change > 0) - 1u); /* with a branch the loop is not vectorised */
            v[k] = of_v * v[k] + (float_of(kept) + of_m * m[k] * m[k]);
        }
    }
}

/* ---- the largest of each column (compression/argmax.py) --------------------------------------------------------- */

#define ROWS 31 /* and the code of a column that says nothing */
#define COLUMNS 128

static inline int64_t columns_for(int64_t n) { return least(COLUMNS, (n + 4 * ROWS - 1) / (4 * ROWS) * 4); }

void argmax_encode(int64_t n, const float *x, float *scales, uint8_t *out) {
    for (; n > 0; n -= ROWS * COLUMNS, x += ROWS * COLUMNS) {
        int64_t columns = columns_for(n), kept = 0;
        int32_t largest[COLUMNS] = {0}, code[COLUMNS] = {0}; /* |x| as bits, so that NaN is the largest, as in torch */
        for (int32_t row = 0; row < ROWS; row++)
            for (int64_t k = 0, end = least(columns, n - row * columns); k < end; k++) {
                uint32_t bits = bits_of(x[row * columns + k]);
                int32_t size = bits & 0x7FFFFFFF, wins = -(size > largest[k]);
                code[k] = (wins & (row | bits >> 31 << 5)) | (~wins & code[k]);
                largest[k] = size > largest[k] ? size : largest[k];
            }
        double all = 0, total = 0;
        for (int64_t k = 0; k < columns; k++) all += float_of(largest[k]);
        float half = isfinite(all) ? all / (2 * columns) : 0;
        for (int64_t k = 0; k < columns; k++)
            if (float_of(largest[k]) <= half) code[k] = ROWS;
            else total += float_of(largest[k]), kept++;
        *scales++ = kept ? total / kept : 0;
        for (int64_t k = 0; k < columns; k += 4) {
            int32_t word = code[k] | code[k + 1] << 6 | code[k + 2] << 12 | code[k + 3] << 18;
            for (int shift = 0; shift < 24; shift += 8) *out++ = word >> shift;
        }
    }
}

/* x <- x + weight q */
void argmax_add(int64_t n, float *x, const float *scales, const uint8_t *in, float weight) {
    for (; n > 0; n -= ROWS * COLUMNS, x += ROWS * COLUMNS) {
        int64_t columns = columns_for(n), end = least(n, ROWS * columns);
        uint32_t size = bits_of(*scales++ * weight);
        for (int64_t k = 0; k < columns; in += 3) {
            uint32_t word = in[0] | in[1] << 8 | in[2] << 16;
            for (int i = 0; i < 4; i++, k++, word >>= 6) {
                int64_t place = (word & 31) * columns + k;
                if (place < end) x[place] += float_of(size ^ word >> 5 << 31);
            }
        }
    }
}
