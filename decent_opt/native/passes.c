/* The passes of collectives/sparse/passes.py over one matrix.

   A gradient is float32 or bfloat16, and the carry and the late part are bfloat16. A left factor is (rows, RANK). Right
   factors and bases are transposed, (RANK, columns). Lower ranks are padded with zeros. */
#include "lanes.h"

#define RANK 4

INLINE float element(const void *values, int is_half, int64_t i) {
    return is_half ? from_bfloat16(((const uint16_t *)values)[i]) : ((const float *)values)[i];
}

INLINE float product(const float *left, const float *right, int64_t columns, int64_t j) {
    return left[0] * right[j] + left[1] * right[columns + j] + left[2] * right[2 * columns + j] +
           left[3] * right[3 * columns + j];
}

/* Return the number of nonzeros in a row of the gradient, and mark their columns. */
INLINE int32_t add_row(int64_t columns, const void *restrict gradient, int is_half, float factor,
                       uint16_t *restrict carry, const float *restrict basis, float *restrict sketch,
                       int32_t *restrict is_used) {
    float a = 0, b = 0, c = 0, d = 0;
    int32_t nonzeros = 0;
#pragma omp simd reduction(+ : a, b, c, d, nonzeros)
    for (int64_t j = 0; j < columns; j++) {
        float value = element(gradient, is_half, j), sum = value * factor + from_bfloat16(carry[j]);
        nonzeros += value != 0;
        is_used[j] |= value != 0;
        carry[j] = to_bfloat16(sum);
        a += sum * basis[j], b += sum * basis[columns + j];
        c += sum * basis[2 * columns + j], d += sum * basis[3 * columns + j];
    }
    sketch[0] = a, sketch[1] = b, sketch[2] = c, sketch[3] = d;
    return nonzeros;
}

/* `counts` gets the nonzeros, and the elements in rows and columns that have any. `is_used` is scratch memory. */
void add_and_sketch(int64_t rows, int64_t columns, const char *gradient, int is_half, float factor, uint16_t *carry,
                    const float *basis, float *sketch, float *counts, int32_t *is_used) {
    int64_t nonzeros = 0, used_rows = 0, used_columns = 0;
    memset(is_used, 0, columns * sizeof *is_used);
    for (int64_t i = 0; i < rows; i++, carry += columns, sketch += RANK) {
        int32_t count = is_half ? add_row(columns, gradient + 2 * i * columns, 1, factor, carry, basis, sketch, is_used)
                                : add_row(columns, gradient + 4 * i * columns, 0, factor, carry, basis, sketch, is_used);
        nonzeros += count;
        used_rows += count > 0;
    }
    for (int64_t j = 0; j < columns; j++) used_columns += is_used[j];
    counts[0] = nonzeros, counts[1] = used_rows * used_columns;
}

/* Return the product of the factors, or 0 for an element that may be masked. */
INLINE float covered(float product, int is_dense, uint16_t late) {
    return float_of(bits_of(product) & -(is_dense | ((late & 0x7FFF) != 0)));
}

/* right = dual^T carry, rounded to bfloat16;  carry -= left right, or 0 where that is not finite */
void project_out(int64_t rows, int64_t columns, uint16_t *restrict carry, const uint16_t *restrict late,
                 const float *restrict left, const float *restrict dual, float *restrict right, int is_dense) {
    memset(right, 0, RANK * columns * sizeof *right);
    for (int64_t i = 0; i < rows; i++)
#pragma omp simd
        for (int64_t j = 0; j < columns; j++)
            for (int k = 0; k < RANK; k++)
                right[k * columns + j] += dual[RANK * i + k] * from_bfloat16(carry[i * columns + j]);
    for (int64_t j = 0; j < RANK * columns; j++) right[j] = from_bfloat16(to_bfloat16(right[j]));
    for (int64_t i = 0; i < rows; i++, carry += columns, late += columns, left += RANK)
        for (int64_t j = 0; j < columns; j++) {
            float rest = from_bfloat16(carry[j]) - covered(product(left, right, columns, j), is_dense, late[j]);
            carry[j] = to_bfloat16(rest) & -((bits_of(rest) & INT32_MAX) < 0x7F800000);
        }
}

INLINE void deliver_row(int64_t columns, void *restrict gradient, int is_half, uint16_t *restrict late,
                        const float *restrict left, const float *restrict right, float rate, int is_dense, int is_stale,
                        float scale) {
    for (int64_t j = 0; j < columns; j++) {
        float kept = from_bfloat16(late[j] & -!is_stale);
        float share = fmaf(kept, rate, 0); /* a plain product would be fused with the sums */
        float value = (covered(product(left, right, columns, j), is_dense, late[j]) + share) * scale;
        late[j] = to_bfloat16(kept - share);
        if (is_half) ((uint16_t *)gradient)[j] = to_bfloat16(value);
        else ((float *)gradient)[j] = value;
    }
}

/* Bit-identical to the torch code, because the product of the factors is exact. */
void deliver(int64_t rows, int64_t columns, char *gradient, int is_half, uint16_t *late, const float *left,
             const float *right, float rate, int is_dense, int is_stale, float scale) {
    for (int64_t i = 0; i < rows; i++, late += columns, left += RANK)
        if (is_half) deliver_row(columns, gradient + 2 * i * columns, 1, late, left, right, rate, is_dense, is_stale, scale);
        else deliver_row(columns, gradient + 4 * i * columns, 0, late, left, right, rate, is_dense, is_stale, scale);
}
