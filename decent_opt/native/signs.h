/* 1-bit (sign) messages. compression/sign.py defines their format, and local_steps/cpd/fused_ops.py the operations on them.

   signs.c encodes and sums them. Each function reads a vector once. */
#include "lanes.h"

#define LINE 16 /* elements of a cache line */

/* Prefetch the same offset of the block after the next one into the L2 cache, because the L1 cache is full. */
INLINE void prefetch(const float *x) { __builtin_prefetch((const void *)((uintptr_t)x + 8 * BLOCK), 0, 2); }

INLINE float sum_of(Lanes v) {
#ifdef __AVX2__
    __m128 four = _mm256_castps256_ps128(v) + _mm256_extractf128_ps(v, 1), two = four + _mm_movehl_ps(four, four);
    return two[0] + two[1];
#else
    return v[0] + v[2] + (v[1] + v[3]);
#endif
}

/* ---- the position of an element in the pieces and in a message -------------------------------------------------- */

typedef struct { int64_t segments, rows, width; } Stretch; /* compression/chunks.py */

/* An iterator over a bucket's chunks, and over the spans of each chunk that are contiguous in both piece and message.
   Bit b of byte k is the sign of element b K + k of a segment, whose bytes begin at `first`: `plane` is b. */
typedef struct {
    const Stretch *stretch, *end;
    const int64_t *lengths;
    int64_t segments, rows; /* of this stretch that were begun; of this segment that were not */
    int64_t chunk, left;    /* its number, and its elements after this span */
    int64_t piece, at, first, K, k, n;
    int plane;
} Walk;

INLINE Walk walk_through(int64_t stretches, const Stretch *stretch, const int64_t *lengths) {
    return (Walk){.stretch = stretch, .end = stretch + stretches, .lengths = lengths, .chunk = -1};
}

/* Advance to the next chunk, and return whether there is one. */
INLINE int next_chunk(Walk *w) {
    if (!w->rows) {
        if (w->stretch < w->end && w->segments == w->stretch->segments) w->stretch++, w->segments = 0;
        if (w->stretch == w->end) return 0;
        w->segments++, w->rows = w->stretch->rows;
        w->first += w->K, w->K = (w->rows * w->stretch->width + 7) / 8, w->k = 0, w->plane = 0;
    }
    w->rows--, w->chunk++, w->left = w->stretch->width;
    return 1;
}

/* Advance to the next span, and return its length n <= `most`, or 0 at the end of the chunk. */
INLINE int64_t next_span(Walk *w, int64_t most) {
    w->at += w->n, w->k += w->n;
    if (!w->left) return w->n = 0;
    while (w->at == w->lengths[w->piece]) w->piece++, w->at = 0;
    if (w->k == w->K) w->plane++, w->k = 0;
    w->n = least(least(most, w->left), least(w->lengths[w->piece] - w->at, w->K - w->k));
    w->left -= w->n;
    return w->n;
}

/* ---- decoding ---------------------------------------------------------------------------------------------------- */

/* Decode one bit of the plane as `value` or its negative. */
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

/* Up to four messages at a time: a worker's own and those of three neighbors. */
typedef struct { const uint8_t *bits[4]; float value[4]; } Terms;

/* sum <- sum + the terms; returns ||sum||^2. What follows `read` is prefetched. */
INLINE float sum_terms(float *restrict sum, const Terms *of, int terms, int64_t n, int plane, const float *read) {
    float square = 0;
    int64_t done = 0;
#ifdef __AVX2__
    Lanes squares[2] = {{0}};
    for (; done + LINE <= n; done += LINE) {
        prefetch(read + done);
        for (int i = 0; i < 2; i++) {
            int64_t k = done + i * LANES;
            Lanes total = lanes_signed_by(of->bits[0] + k, plane, of->value[0]);
            total += load(sum + k);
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
        total += sum[k];
        for (int j = 1; j < terms; j++) total += signed_by(of->bits[j][k], plane, of->value[j]);
        sum[k] = total;
        square += total * total;
    }
    return square;
}

typedef struct { int64_t count; const float *const *scales; const uint8_t *const *bits; const float *w; } Messages;

/* The same with sum_j w_j q_j of a span. */
INLINE float decode_span(float *sum, Messages q, const Walk *span) {
    float square = 0;
    for (int64_t j = 0; j < q.count; j += 4) {
        Terms of;
        int64_t terms = least(4, q.count - j);
        for (int i = 0; i < 4; i++) {
            int64_t term = j + least(i, terms - 1);
            of.bits[i] = q.bits[term] + span->first + span->k, of.value[i] = q.w[term] * q.scales[term][span->chunk];
        }
        if (terms == 1) square = sum_terms(sum, &of, 1, span->n, span->plane, sum);
        else if (terms == 2) square = sum_terms(sum, &of, 2, span->n, span->plane, sum);
        else if (terms == 3) square = sum_terms(sum, &of, 3, span->n, span->plane, sum);
        else square = sum_terms(sum, &of, 4, span->n, span->plane, sum);
    }
    return square;
}
