/* Add the consensus term z to x, and keep the zeros that all workers share (local_steps/cpd/fused_ops.py). */
#include "signs.h"

/* x <- x + gamma z, with the same rounding in every position. */
INLINE void move_lanes(float *x, Lanes z, float gamma) { store(x, multiply_add(all(gamma), z, load(x))); }

/* `move_lanes` for n elements. */
INLINE void move_span(float *x, const float *z, int64_t n, float gamma) {
    int64_t k = 0;
    for (; k + LINE <= n; k += LINE) {
        prefetch(x + k);
        for (int i = 0; i < LINE; i += LANES) move_lanes(x + k + i, load(z + k + i), gamma);
    }
    for (; k < n; k++) {
        float one[LANES] = {x[k]};
        move_lanes(one, (Lanes){z[k]}, gamma);
        x[k] = one[0];
    }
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

/* `move_span` for a block, but for the elements that stay 0, if there are any. */
static void mix_block(float *x, const float *restrict z, const float *restrict copy, int64_t n, float gamma, float few,
                      float reach) {
    float off = 0;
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
    move_span(x, z, n, gamma);
}

/* x <- x + gamma z for all pieces. */
void mix(int64_t pieces, const int64_t *lengths, float *const *x, const float *const *z, const float *const *copy,
         float gamma, float few, float reach) {
    for (int64_t p = 0; p < pieces; p++)
        for (int64_t i = 0; i < lengths[p]; i += BLOCK)
            mix_block(x[p] + i, z[p] + i, copy[p] + i, least(BLOCK, lengths[p] - i), gamma, few, reach);
}
