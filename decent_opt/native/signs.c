/* Encoding of 1-bit (sign) messages, and their addition to a vector. */
#include "signs.h"

/* sum <- sum + sum_j w_j q_j; returns its new ||sum||^2, if there is a message. */
double signs_add(int64_t stretches, const Stretch *stretch, const int64_t *lengths, float *const *sum, int64_t terms,
                 const float *const *scales, const uint8_t *const *bits, const float *w) {
    double total = 0;
    for (Walk span = walk_through(stretches, stretch, lengths); next_chunk(&span);)
        while (next_span(&span, BLOCK)) {
            float *z = sum[span.piece] + span.at;
            total += decode_span(z, (Messages){terms, scales, bits, w}, &span);
        }
    return total;
}

typedef struct { float size, error, square; } Sums; /* of |x - copy|, (x - copy)^2 and x^2 */

INLINE Sums encode_span(const float *x, const float *copy, uint8_t *restrict bits, int64_t n, int plane) {
    uint8_t keep = plane ? 0xFF : 0; /* the first bit plane must overwrite the buffer's old contents */
    float size = 0, error = 0, square = 0;
    int64_t done = 0;
#ifdef __AVX2__
    Lanes sizes[2] = {{0}}, errors[2] = {{0}}, squares[2] = {{0}};
    for (; done + 4 * LANES <= n; done += 4 * LANES) {
        __m256i d[4];
        for (int i = 0; i < 4; i++) {
            int64_t k = done + i * LANES;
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
    if (done == n) return (Sums){size, error, square}; /* setting up the next loop costs as much as a short chunk */
#endif
#pragma omp simd reduction(+ : size, error, square)
    for (int64_t k = done; k < n; k++) {
        float off = x[k] - copy[k];
        size += fabsf(off), error += off * off, square += x[k] * x[k];
        bits[k] = (bits[k] & keep) | (uint8_t)(bits_of(off) >> 31 << plane);
    }
    return (Sums){size, error, square};
}

/* Encode q = Q(x - copy) into (scales, bits), and set copy <- copy + q. `norms` receives the old
   ||x - copy||^2 and ||x||^2. From the first non-finite chunk on, the message encodes 0 and the copies are unchanged. */
void signs_encode(int64_t stretches, const Stretch *stretch, const int64_t *lengths, const float *const *x,
                  float *const *copy, float *scales, uint8_t *bits, float gain, double *norms) {
    static float zeros[BLOCK]; /* the copy was just read, so nothing is left to prefetch */
    double error = 0, square = 0;
    for (Walk span = walk_through(stretches, stretch, lengths); next_chunk(&span); scales++) {
        Walk again = span;
        double size = 0;
        while (next_span(&span, BLOCK)) {
            Sums sums = encode_span(x[span.piece] + span.at, copy[span.piece] + span.at,
                                    bits + span.first + span.k, span.n, span.plane);
            size += sums.size, error += sums.error, square += sums.square;
        }
        *scales = isfinite(error) ? gain * (float)(size / (double)span.stretch->width) : 0;
        while (next_span(&again, INT64_MAX)) {
            Terms own = {{bits + again.first + again.k}, {*scales}};
            sum_terms(copy[again.piece] + again.at, &own, 1, again.n, again.plane, zeros);
        }
    }
    norms[0] = error, norms[1] = square;
}
